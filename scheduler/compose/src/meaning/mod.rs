//! Turns the merged document into a [`Project`], and checks the references between its parts.

mod build;
mod keys;
mod limits;
mod mounts;
mod networks;
mod secrets;
mod section;
mod service;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use self::mounts::Volumes;
use self::networks::Networks;
use self::secrets::Secrets;
use self::section::Section;
use self::service::{Relations, read_service};
use crate::budget::Budget;
use crate::document::Document;
use crate::error::{ComposeError, Result, invalid};
use crate::input::{Input, Variables};
use crate::project::{Project, Service};
use crate::text::template::Expander;

/// Bounds the checks between services. A group has a lower limit of its own.
const MAX_SERVICES: usize = 128;

/// The parts of a project that all its services refer to.
struct Surroundings<'a> {
    input: &'a Input,
    project_name: &'a str,
    /// It knows the variables of the project.
    expander: Expander<'a>,
    networks: Networks<'a>,
    volumes: Volumes<'a>,
    secrets: Secrets<'a>,
}

pub(crate) fn interpret_project(
    document: Document,
    input: &Input,
    budget: &Budget,
) -> Result<Project> {
    let findings = RefCell::default();
    let mut root = Section::new(document.root, &findings);
    let scopes = [&document.variables];
    let mut around = Surroundings {
        input,
        project_name: &document.name,
        expander: Expander {
            scopes: &scopes,
            unset: &document.unset,
            budget,
        },
        networks: Networks::new(&mut root)?,
        volumes: Volumes::new(&mut root, &document.directory)?,
        secrets: Secrets::new(&mut root, budget)?,
    };
    let defined = root.take_named("services")?;
    let has_quick_checks = root.take_switch("x-quick-checks")?;
    root.finish(&keys::PROJECT)?;
    let profiles = list_profiles(input, &document.variables);
    let mut unknown = BTreeSet::from_iter(input.profiles.iter().map(String::as_str));
    unknown.remove("*");
    let (enabled, disabled) = select_services(defined, &profiles, &mut unknown, &document.order)?;
    let describe = |name: &str| format!("no service has the profile {name:.80}");
    (findings.borrow_mut().warnings).extend(unknown.into_iter().map(describe));
    let (mut services, mut relations) = (Vec::new(), Vec::new());
    for (name, section) in enabled {
        let (service, related) = read_service(name, section, &mut around)?;
        services.push(service);
        relations.push(related);
    }
    let refused = std::mem::take(&mut findings.borrow_mut().refused);
    if !refused.is_empty() {
        return Err(ComposeError::Unsupported(drop_repeats(refused)));
    }
    for index in sort_by_dependencies(&mut services, &disabled)? {
        mounts::inherit_mounts(&mut services, index, &relations[index].volumes_from)?;
        networks::resolve_owner(&mut services, index);
        networks::add_links(&mut services, index, &relations[index].links);
    }
    let findings = findings.take();
    let describe = |name| format!("the variable {name:.80} is not set, and counts as empty");
    let unset = document.unset.take().into_iter().map(describe);
    Ok(Project {
        name: document.name.clone(),
        default_service: choose_default(&services, &relations),
        networks: around.networks.into_joined(),
        volumes: around.volumes.assign_copies(&mut services),
        services,
        has_quick_checks,
        ignored: drop_repeats(findings.ignored),
        warnings: drop_repeats(unset.chain(findings.warnings).collect()),
    })
}

fn drop_repeats(mut texts: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    texts.retain(|text| seen.insert(text.clone()));
    texts
}

fn list_profiles<'a>(input: &'a Input, variables: &'a Variables) -> BTreeSet<&'a str> {
    match variables.get("COMPOSE_PROFILES") {
        Some(names) if input.profiles.is_empty() => names.split(',').map(str::trim).collect(),
        _ => input.profiles.iter().map(String::as_str).collect(),
    }
}

type NamedSections<'a> = Vec<(String, Section<'a>)>;

/// Returns the enabled services in the order of the files, and the names of the others. Takes the
/// profiles of all services out of `unknown`.
fn select_services<'a>(
    defined: NamedSections<'a>,
    profiles: &BTreeSet<&str>,
    unknown: &mut BTreeSet<&str>,
    order: &[String],
) -> Result<(NamedSections<'a>, BTreeSet<String>)> {
    let (mut enabled, mut disabled) = (Vec::new(), BTreeSet::new());
    for (name, mut section) in defined {
        let own = section.take_texts("profiles")?;
        unknown.retain(|profile| own.iter().all(|name| name != profile));
        let is_chosen = |name: &String| profiles.contains("*") || profiles.contains(name.as_str());
        if (own.is_empty() || own.iter().any(is_chosen)) && !limits::is_scaled_to_zero(&section) {
            enabled.push((name, section));
        } else {
            disabled.insert(name);
        }
    }
    if enabled.is_empty() {
        return invalid("the project has no services, or its profiles enable none");
    }
    if enabled.len() > MAX_SERVICES {
        return invalid(format!("the project has over {MAX_SERVICES} services"));
    }
    let find_place = |name: &String| order.iter().position(|listed| listed == name);
    enabled.sort_by_cached_key(|(name, _)| find_place(name).unwrap_or(usize::MAX));
    Ok((enabled, disabled))
}

/// Returns the indexes of the services, each after those that it depends on. Drops the optional
/// dependencies on disabled services.
fn sort_by_dependencies(
    services: &mut [Service],
    disabled: &BTreeSet<String>,
) -> Result<Vec<usize>> {
    let indexes = services.iter().map(|service| service.name.clone()).zip(0..);
    let mut waiting: BTreeMap<String, usize> = indexes.collect();
    for service in services.iter_mut() {
        (service.depends_on)
            .retain(|name, needed| !(needed.is_optional && disabled.contains(name)));
        if let Some(name) = (service.depends_on.keys()).find(|name| !waiting.contains_key(*name)) {
            let state = if disabled.contains(name) {
                "enabled"
            } else {
                "defined"
            };
            let waiter = &service.name;
            return invalid(format!(
                "{waiter} depends on {name:.80}, which is not {state}"
            ));
        }
    }
    let mut sorted = Vec::new();
    while !waiting.is_empty() {
        let is_free = |index: &usize| {
            let mut needed = services[*index].depends_on.keys();
            needed.all(|name| !waiting.contains_key(name))
        };
        let Some(index) = waiting.values().copied().find(is_free) else {
            let names = Vec::from_iter(waiting.into_keys()).join(", ");
            return invalid(format!("the dependencies of {names} lead in a circle"));
        };
        waiting.remove(&services[index].name);
        sorted.push(index);
    }
    Ok(sorted)
}

fn choose_default(services: &[Service], relations: &[Relations]) -> String {
    let marked = relations.iter().position(|related| related.is_default);
    let named = services.iter().position(|s| s.name == "default");
    services[marked.or(named).unwrap_or(0)].name.clone()
}
