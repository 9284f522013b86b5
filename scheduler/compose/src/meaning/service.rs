//! Reads one service: its program, its variables, its health check and its dependencies.

use std::collections::BTreeMap;

use super::section::Section;
use super::{Surroundings, build, keys, limits};
use crate::error::Result;
use crate::input::Variables;
use crate::project::{Condition, Dependency, HealthCheck, Pull, Service};
use crate::text::command::split_command;
use crate::text::env_file::{parse_env_file, parse_raw_file};
use crate::text::template::Expander;
use crate::text::units::{parse_duration, parse_number, parse_signal};
use crate::value::Value;

const MAX_RELATIONS: usize = 32;
const MAX_LINK_BYTES: usize = 320;
/// The capabilities of every container, here as under Docker.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD \
    NET_BIND_SERVICE NET_RAW SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

/// The keys of a service that take effect once all services are read.
pub(super) struct Relations {
    pub(super) is_default: bool,
    pub(super) links: Vec<String>,
    pub(super) volumes_from: Vec<String>,
}

pub(super) fn read_service<'a>(
    name: String,
    mut keys: Section<'a>,
    around: &mut Surroundings<'a>,
) -> Result<(Service, Relations)> {
    let (env, unset_env) = read_environment(&mut keys, around)?;
    let mut service = Service {
        name,
        image: keys.take_text("image")?,
        build: build::read_build(&mut keys, around.expander, &mut around.secrets)?,
        pull: read_pull_policy(&mut keys)?,
        platform: keys.take_text("platform")?,
        entrypoint: read_argv(&mut keys, "entrypoint")?,
        command: read_argv(&mut keys, "command")?,
        env,
        unset_env,
        cwd: keys.take_text("working_dir")?,
        user: keys.take_text("user")?,
        hostname: keys.take_text("hostname")?,
        tty: keys.take_switch("tty")?,
        stdin_open: keys.take_switch("stdin_open")?,
        health_check: read_health_check(keys.take_section("healthcheck")?)?,
        depends_on: read_dependencies(&mut keys)?,
        stop_signal: keys.take("stop_signal", parse_signal)?,
        stop_grace: keys.take("stop_grace_period", parse_duration)?,
        ulimits: limits::read_ulimits(&mut keys)?,
        ..Service::default()
    };
    if service.image.is_none() && service.build.is_none() && !keys.has("provider") {
        return keys.fail("image", "a service needs an image or a build");
    }
    if service.build.is_some() && service.platform.is_some() {
        keys.ignore("platform", "images are built for the platform of the host");
    }
    (service.limits, service.restart) = limits::read_deployment(&mut keys)?;
    (around.networks).connect_service(&mut service, &mut keys, around.project_name)?;
    (around.volumes).mount_volumes(&mut service, &mut keys, &mut around.secrets)?;
    check_capabilities(&mut keys)?;
    keys.allow_only("ipc", &["private", "shareable"])?;
    keys.allow_only("cgroup", &["private"])?;
    keys.allow_only("isolation", &["default"])?;
    keys.allow_only("runtime", &["runc"])?;
    let relations = Relations {
        is_default: keys.take_switch("x-default")?,
        links: keys.take_texts("links")?,
        volumes_from: keys.take_texts("volumes_from")?,
    };
    let mut related = relations.links.iter().chain(&relations.volumes_from);
    if related.clone().count() > MAX_RELATIONS || related.any(|text| text.len() > MAX_LINK_BYTES) {
        let text = format!(
            "links and volumes_from have at most {MAX_RELATIONS} entries of {MAX_LINK_BYTES} bytes"
        );
        return keys.fail("links", &text);
    }
    if (relations.volumes_from.iter()).any(|from| from.starts_with("container:")) {
        keys.refuse("volumes_from: container");
    }
    service.volumes_from.clone_from(&relations.volumes_from);
    let related = relations.links.iter().chain(&relations.volumes_from);
    for reference in related.chain(&service.network_of) {
        let name = reference.split(':').next().unwrap_or_default();
        service.depends_on.entry(name.into()).or_default();
    }
    keys.finish(&keys::SERVICE)?;
    Ok((service, relations))
}

fn check_capabilities(keys: &mut Section<'_>) -> Result<()> {
    for text in keys.take_texts("cap_add")? {
        let text = text.to_ascii_uppercase();
        match text.strip_prefix("CAP_").unwrap_or(&text) {
            name if CAPABILITIES.split(' ').any(|held| held == name) => {}
            "SYS_PTRACE" => keys.ignore("cap_add", "a debugger traces only its user's processes"),
            _ => keys.refuse("cap_add"),
        }
    }
    Ok(())
}

fn read_pull_policy(keys: &mut Section<'_>) -> Result<Pull> {
    // inspect_ai marks an image that no registry has in this way.
    let is_local = keys.take_switch("x-local")?;
    match keys.take_text("pull_policy")?.as_deref() {
        _ if is_local => Ok(Pull::Never),
        None | Some("missing" | "if_not_present" | "build") => Ok(Pull::Missing),
        Some("never") => Ok(Pull::Never),
        Some("always" | "daily" | "weekly" | "refresh") => Ok(Pull::Always),
        Some(policy) if policy.starts_with("every_") => Ok(Pull::Always),
        Some(_) => keys.fail("pull_policy", "choose always, missing, never or build"),
    }
}

fn read_argv(keys: &mut Section<'_>, key: &str) -> Result<Option<Vec<String>>> {
    let mut cut_at = None;
    let argv = keys.take(key, |value| match value {
        Value::Text(text) => split_command(&text).map(|words| {
            cut_at = words.cut_at;
            words.argv
        }),
        list => list.into_texts(),
    })?;
    if let Some(operator) = cut_at {
        let text = format!("ends before its {operator}, as in Docker; use sh -c for a script");
        keys.warn(key, &text);
    }
    Ok(argv)
}

/// Also returns the names that have no value.
fn read_environment(
    keys: &mut Section<'_>,
    around: &Surroundings<'_>,
) -> Result<(Variables, Vec<String>)> {
    let given = keys.take("environment", |value| {
        let pairs = value
            .into_map()?
            .into_iter()
            .map(|(name, value)| match value {
                Value::Null => Ok((name, None)),
                value => Ok((name, Some(value.into_text()?))),
            });
        pairs.collect::<Result<BTreeMap<_, _>>>()
    })?;
    let given = given.unwrap_or_default();
    let set = (given.iter()).filter_map(|(name, text)| Some((name.clone(), text.clone()?)));
    let set = Variables::from_iter(set);
    let scopes = &[around.expander.scopes, &[&set]].concat();
    let expander = Expander {
        scopes,
        ..around.expander
    };
    let (mut env, mut seen) = (Variables::new(), std::collections::BTreeSet::new());
    for mut file in keys.take_items("env_file")? {
        let path = file.require_text("path")?;
        let text = match file.take("required", Value::into_switch)? {
            Some(false) => around.input.find_file(&path)?.unwrap_or_default(),
            _ => around.input.read_file(&path)?,
        };
        let parse = match file.take_text("format")?.as_deref() {
            None => parse_env_file,
            Some("raw") => parse_raw_file,
            Some(_) => return file.fail("format", "the only format is raw"),
        };
        file.finish(&keys::NONE)?;
        if seen.insert(path.clone()) {
            parse(text, expander, &mut env).map_err(|e| e.within(&path))?;
        }
    }
    // A name without any value in `environment` hides the value of a file too.
    env.retain(|name, _| !given.contains_key(name));
    env.extend(set);
    env.remove("");
    let unset = Vec::from_iter(given.into_keys().filter(|name| !env.contains_key(name)));
    Ok((env, unset))
}

fn read_health_check(mut keys: Section<'_>) -> Result<Option<HealthCheck>> {
    let test = keys.take("test", |value| match value {
        Value::Text(script) => Ok(vec!["CMD-SHELL".into(), script]),
        list => list.into_texts(),
    })?;
    let test = test.unwrap_or_default();
    let mut is_disabled = keys.take_switch("disable")?;
    let argv = match test.split_first().map(|(kind, rest)| (kind.as_str(), rest)) {
        None => Vec::new(),
        Some(("NONE", _)) => {
            is_disabled = true;
            Vec::new()
        }
        Some(("CMD", argv)) => argv.to_vec(),
        Some(("CMD-SHELL", script)) => [&["/bin/sh".into(), "-c".into()], script].concat(),
        Some(_) => return keys.fail("test", "the list must begin with CMD, CMD-SHELL or NONE"),
    };
    // As in Docker, a zero stands for the default.
    let mut take_time = |key| {
        keys.take(key, parse_duration)
            .map(|t| t.filter(|t| !t.is_zero()))
    };
    let check = HealthCheck {
        argv,
        interval: take_time("interval")?,
        timeout: take_time("timeout")?,
        start_period: take_time("start_period")?,
        start_interval: take_time("start_interval")?,
        retries: keys.take("retries", parse_number)?.filter(|n| *n > 0),
    };
    keys.finish(&keys::NONE)?;
    Ok((!is_disabled).then_some(check))
}

fn read_dependencies(keys: &mut Section<'_>) -> Result<BTreeMap<String, Dependency>> {
    let mut dependencies = BTreeMap::new();
    for (name, mut keys) in keys.take_named("depends_on")? {
        let condition = match keys.take_text("condition")?.as_deref() {
            None | Some("service_started") => Condition::Started,
            Some("service_healthy") => Condition::Healthy,
            Some("service_completed_successfully") => Condition::Completed,
            Some(other) => return keys.fail("condition", &format!("{other} is no condition")),
        };
        let dependency = Dependency {
            condition,
            is_optional: keys.take("required", Value::into_switch)? == Some(false),
        };
        keys.finish(&keys::DEPENDENCY)?;
        dependencies.insert(name, dependency);
    }
    Ok(dependencies)
}
