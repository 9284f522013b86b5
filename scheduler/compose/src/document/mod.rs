//! Loads the files of a project, and merges them into one document with absolute paths.
//!
//! This file follows `include` and `extends`. `long_form` gives each key one shape, so that `merge`
//! needs few rules.

mod long_form;
mod merge;

use self::long_form::{Origin, expand_document};
use self::merge::{Resets, merge_maps, take_resets};
use crate::budget::{Budget, NODE_BYTES};
use crate::error::{Result, invalid};
use crate::input::{Input, Variables};
use crate::text::env_file::parse_env_file;
use crate::text::paths::{is_remote, join_path};
use crate::text::template::{Expander, Unset};
use crate::text::yaml::parse_yaml;
use crate::value::{Map, Value};

/// The longest chain of `include`, and of `extends`.
const MAX_CHAIN: usize = 32;
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

pub(crate) struct Document {
    pub(crate) root: Map,
    pub(crate) name: String,
    pub(crate) directory: String,
    pub(crate) variables: Variables,
    pub(crate) unset: Unset,
    /// The names of services, in the order in which the files have them.
    pub(crate) order: Vec<String>,
}

struct Loader<'a> {
    input: &'a Input,
    budget: &'a Budget,
    unset: Unset,
    order: Vec<String>,
    /// The files whose includes are being loaded.
    including: Vec<String>,
}

/// One document of one file.
struct Layer {
    root: Map,
    resets: Resets,
}

pub(crate) fn load_project(input: &Input, budget: &Budget) -> Result<Document> {
    let mut loader = Loader {
        input,
        budget,
        unset: Unset::default(),
        order: Vec::new(),
        including: Vec::new(),
    };
    let directory = match &input.directory {
        Some(directory) => join_path("/", directory)?,
        None => join_path(&input.files[0], "..")?,
    };
    let env_files = input.env_files.clone();
    let mut variables = loader.add_env_files(&input.variables, env_files, &directory)?;
    let name = loader.choose_name(&variables, &directory)?;
    variables.insert(PROJECT_NAME.into(), name.clone());
    let origin = Origin {
        directory: &directory,
        variables: &variables,
        budget,
    };
    Ok(Document {
        root: loader.load_files(&input.files, origin)?,
        name,
        directory,
        variables,
        unset: loader.unset,
        order: loader.order,
    })
}

impl Loader<'_> {
    fn make_expander<'s>(&'s self, scopes: &'s [&'s Variables]) -> Expander<'s> {
        Expander {
            scopes,
            unset: &self.unset,
            budget: self.budget,
        }
    }

    /// Returns `outer` with the variables of `files` that it lacks. The default is `.env`.
    fn add_env_files(
        &self,
        outer: &Variables,
        files: Option<Vec<String>>,
        directory: &str,
    ) -> Result<Variables> {
        let files = match files {
            Some(files) => files,
            None => {
                let path = join_path(directory, ".env")?;
                Vec::from_iter(self.input.find_file(&path)?.map(|_| path))
            }
        };
        let mut all = Variables::new();
        for path in &files {
            let text = self.input.read_file(path)?;
            let parsed = parse_env_file(text, self.make_expander(&[outer]), &mut all);
            parsed.map_err(|e| e.within(path))?;
        }
        let sizes = outer.iter().map(|(k, v)| k.len() + v.len() + NODE_BYTES);
        self.budget.spend(sizes.sum())?;
        all.extend(outer.clone());
        Ok(all)
    }

    fn choose_name(&self, variables: &Variables, directory: &str) -> Result<String> {
        if let Some(name) = variables.get(PROJECT_NAME).filter(|name| !name.is_empty()) {
            return Ok(format!("{name:.200}"));
        }
        let mut name = directory.rsplit('/').next().unwrap_or_default().to_owned();
        for path in &self.input.files {
            let file = parse_yaml(self.input.read_file(path)?, self.budget);
            for document in file.map_err(|e| e.within(path))?.documents {
                if let Value::Map(root) = document
                    && let Some(Value::Text(text)) = root.get("name")
                {
                    let expanded = self.make_expander(&[variables]).expand(text);
                    name = expanded.map_err(|e| e.within("name").within(path))?;
                }
            }
        }
        name.make_ascii_lowercase();
        name.retain(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
        Ok(format!("{:.200}", name.trim_start_matches(['_', '-'])))
    }

    /// Loads the files of the project, or of one include.
    fn load_files(&mut self, paths: &[String], origin: Origin<'_>) -> Result<Map> {
        let mut merged = Map::new();
        for path in paths {
            check_chain(&self.including, path, "include")?;
            self.including.push(path.clone());
            for mut layer in self.load_layers(path, origin)? {
                let applied = self.complete_layer(&mut layer, origin);
                let applied = applied.and_then(|()| apply_layer(&mut merged, layer));
                applied.map_err(|e| e.within(path))?;
            }
            self.including.pop();
        }
        origin.fill_defaults(&mut merged)?;
        Ok(merged)
    }

    fn load_layers(&mut self, path: &str, origin: Origin<'_>) -> Result<Vec<Layer>> {
        let text = self.input.read_file(path)?;
        let file = parse_yaml(text, self.budget).map_err(|e| e.within(path))?;
        let services = (file.inner_keys.into_iter()).filter(|(top, _)| top == "services");
        self.order.extend(services.map(|(_, name)| name));
        let load = |mut document: Value| {
            let resets = take_resets(&mut document);
            interpolate(&mut document, self.make_expander(&[origin.variables]))?;
            let root = expand_document(document.into_map()?, origin)?;
            Ok(Layer { root, resets })
        };
        let layers: Result<_> = file.documents.into_iter().map(load).collect();
        layers.map_err(|e| e.within(path))
    }

    /// Carries out the `include` and the `extends` of a layer.
    fn complete_layer(&mut self, layer: &mut Layer, origin: Origin<'_>) -> Result<()> {
        let includes = layer.root.remove("include").unwrap_or_default();
        for include in includes.into_list().map_err(|e| e.within("include"))? {
            let mut included = self.load_include(include, origin)?;
            // Each include is merged with all earlier ones.
            self.budget
                .spend(layer.root.values().map(Value::weigh).sum())?;
            layer.resets.apply(&mut included);
            merge_maps(&mut included, std::mem::take(&mut layer.root), &[])?;
            layer.root = included;
        }
        let mut services = Map::new();
        for name in list_services(&layer.root).into_iter().flat_map(Map::keys) {
            let service = self.extend_service(layer, name, origin, &mut Vec::new());
            let service = service.map_err(|e| e.within(&format!("services.{name}")))?;
            services.insert(name.clone(), Value::Map(service));
        }
        layer.root.insert("services".into(), Value::Map(services));
        Ok(())
    }

    fn load_include(&mut self, include: Value, origin: Origin<'_>) -> Result<Map> {
        let mut keys = match include {
            Value::Map(keys) => keys,
            path => Map::from([("path".into(), path)]),
        };
        let mut take_paths = |key: &str| -> Result<Vec<String>> {
            let paths = keys.remove(key).unwrap_or_default().into_texts()?;
            (paths.iter().map(|path| locate_file(path, origin))).collect()
        };
        let (paths, env_files) = (take_paths("path")?, take_paths("env_file")?);
        let directory = match (take_paths("project_directory")?.pop(), paths.first()) {
            (_, None) => return invalid("an include needs a path"),
            (Some(directory), _) => directory,
            (None, Some(first)) => join_path(first, "..")?,
        };
        if let Some(key) = keys.keys().find(|key| !key.starts_with("x-")) {
            return invalid(format!("include.{key:.80} is no key of Compose"));
        }
        let env_files = Some(env_files).filter(|files| !files.is_empty());
        let variables = self.add_env_files(origin.variables, env_files, &directory)?;
        let origin = Origin {
            directory: &directory,
            variables: &variables,
            ..origin
        };
        self.load_files(&paths, origin)
    }

    /// Returns a service of a layer with everything that it inherits.
    fn extend_service(
        &mut self,
        layer: &Layer,
        name: &str,
        origin: Origin<'_>,
        chain: &mut Vec<String>,
    ) -> Result<Map> {
        let Some(service) = list_services(&layer.root).and_then(|all| all.get(name)) else {
            return invalid(format!("there is no service {name:.80} to extend"));
        };
        self.budget.spend(service.weigh())?;
        let mut service = service.clone().into_map()?;
        let (base_name, file) = match service.remove("extends").unwrap_or_default() {
            Value::Null => return Ok(service),
            Value::Map(mut keys) => (keys.remove("service"), keys.remove("file")),
            base_name => (Some(base_name), None),
        };
        let base_name = base_name.unwrap_or_default().into_text();
        let base_name = base_name.map_err(|e| e.within("extends.service"))?;
        let mut base = match file.filter(|file| *file != Value::Null) {
            Some(file) => {
                let path = locate_file(&file.into_text()?, origin)?;
                add_link(chain, format!("{base_name} of {path}"))?;
                self.extend_from_file(&path, &base_name, origin, chain)?
            }
            None => {
                add_link(chain, format!("{base_name} for {name}"))?;
                self.extend_service(layer, &base_name, origin, chain)?
            }
        };
        if let Some(resets) = layer.resets.find_below(&["services", name]) {
            resets.apply(&mut base);
        }
        merge_maps(&mut base, service, &["services", name])?;
        Ok(base)
    }

    fn extend_from_file(
        &mut self,
        path: &str,
        name: &str,
        origin: Origin<'_>,
        chain: &mut Vec<String>,
    ) -> Result<Map> {
        let directory = &join_path(path, "..")?;
        let origin = Origin {
            directory,
            ..origin
        };
        let mut whole = Layer {
            root: Map::new(),
            resets: Resets::default(),
        };
        let known = self.order.len();
        for layer in self.load_layers(path, origin)? {
            whole.resets = layer.resets.clone();
            apply_layer(&mut whole.root, layer)?;
        }
        self.order.truncate(known);
        (self.extend_service(&whole, name, origin, chain)).map_err(|e| e.within(path))
    }
}

fn list_services(root: &Map) -> Option<&Map> {
    match root.get("services") {
        Some(Value::Map(services)) => Some(services),
        _ => None,
    }
}

fn apply_layer(merged: &mut Map, layer: Layer) -> Result<()> {
    layer.resets.apply(merged);
    merge_maps(merged, layer.root, &[])
}

fn locate_file(path: &str, origin: Origin<'_>) -> Result<String> {
    if is_remote(path) {
        return invalid(format!(
            "{path:.300} is not a local file; download it first"
        ));
    }
    join_path(origin.directory, path)
}

fn add_link(chain: &mut Vec<String>, link: String) -> Result<()> {
    check_chain(chain, &link, "extends")?;
    chain.push(link);
    Ok(())
}

fn check_chain(chain: &[String], next: &str, key: &str) -> Result<()> {
    if chain.iter().any(|link| link == next) {
        return invalid(format!("{key} leads in a circle back to {next:.300}"));
    }
    if chain.len() >= MAX_CHAIN {
        return invalid(format!("{key} is nested over {MAX_CHAIN} deep"));
    }
    Ok(())
}

/// Replaces the variables in all values. Keys stay as they are.
fn interpolate(value: &mut Value, expander: Expander<'_>) -> Result<()> {
    match value {
        Value::Text(text) => expander.expand(text).map(|expanded| *text = expanded),
        Value::List(items) => (items.iter_mut()).try_for_each(|item| interpolate(item, expander)),
        Value::Map(map) => (map.iter_mut())
            .try_for_each(|(key, item)| interpolate(item, expander).map_err(|e| e.within(key))),
        _ => Ok(()),
    }
}
