//! Rewrites the short forms of Compose's keys into the long ones, and makes paths absolute.

use crate::budget::Budget;
use crate::error::{Result, invalid};
use crate::input::Variables;
use crate::text::paths::{is_remote, join_path};
use crate::value::{Map, Value, build_map};

/// The surroundings of a file.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    /// Relative paths begin here.
    pub(super) directory: &'a str,
    pub(super) variables: &'a Variables,
    pub(super) budget: &'a Budget,
}

/// Changes the value of a key, unless that is absent or null.
fn rewrite(map: &mut Map, key: &str, change: impl FnOnce(Value) -> Result<Value>) -> Result<()> {
    if let Some(value) = map.get_mut(key).filter(|value| **value != Value::Null) {
        *value = change(std::mem::take(value)).map_err(|e| e.within(key))?;
    }
    Ok(())
}

/// Changes each definition below a top-level key.
fn rewrite_all(root: &mut Map, key: &str, change: impl Fn(&mut Map) -> Result<()>) -> Result<()> {
    rewrite(root, key, |value| {
        let mut all = value.into_map()?;
        for (name, value) in &mut all {
            let mut keys = std::mem::take(value)
                .into_map()
                .map_err(|e| e.within(name))?;
            change(&mut keys).map_err(|e| e.within(name))?;
            *value = Value::Map(keys);
        }
        Ok(Value::Map(all))
    })
}

fn rewrite_items(value: Value, change: impl Fn(Value) -> Result<Value>) -> Result<Value> {
    let items = value.into_list()?.into_iter().map(change);
    items.collect::<Result<_>>().map(Value::List)
}

/// Returns a mapping as it is, and any other value as a mapping with this key.
fn wrap(value: Value, key: &str) -> Map {
    match value {
        Value::Map(keys) => keys,
        value => Map::from([(key.into(), value)]),
    }
}

pub(super) fn expand_document(mut root: Map, origin: Origin<'_>) -> Result<Map> {
    rewrite_all(&mut root, "services", |keys| origin.expand_service(keys))?;
    for key in ["secrets", "configs"] {
        rewrite_all(&mut root, key, |keys| {
            rewrite(keys, "file", |v| origin.locate(v))
        })?;
    }
    rewrite_all(&mut root, "volumes", |keys| {
        match keys.get_mut("driver_opts") {
            Some(Value::Map(options)) if options.get("o") == Some(&"bind".into()) => {
                rewrite(options, "device", |v| origin.locate(v))
            }
            _ => Ok(()),
        }
    })?;
    Ok(root)
}

impl Origin<'_> {
    fn locate(&self, path: Value) -> Result<Value> {
        let path = path.into_text()?;
        let located = match (path.strip_prefix('~'), self.variables.get("HOME")) {
            (Some(rest), Some(home)) => join_path(home, rest.trim_start_matches('/'))?,
            (Some(_), None) => return invalid(format!("{path:.300} needs the variable HOME")),
            (None, _) => join_path(self.directory, &path)?,
        };
        self.budget.spend(located.len())?;
        Ok(Value::Text(located))
    }

    fn expand_service(&self, keys: &mut Map) -> Result<()> {
        rewrite(keys, "build", |value| self.expand_build(value))?;
        rewrite(keys, "environment", expand_pairs)?;
        rewrite(keys, "extra_hosts", expand_hosts)?;
        rewrite(keys, "tmpfs", |value| value.into_list().map(Value::List))?;
        rewrite(keys, "networks", |value| expand_names(value, &Value::Null))?;
        let started = build_map([("condition", "service_started"), ("required", "true")]);
        rewrite(keys, "depends_on", |v| {
            expand_names(v, &Value::Map(started))
        })?;
        rewrite(keys, "env_file", |value| {
            rewrite_items(value, |item| {
                let mut keys = wrap(item, "path");
                rewrite(&mut keys, "path", |path| self.locate(path))?;
                Ok(Value::Map(keys))
            })
        })?;
        rewrite(keys, "secrets", expand_sources)?;
        rewrite(keys, "configs", expand_sources)?;
        rewrite(keys, "volumes", |v| {
            rewrite_items(v, |item| self.expand_mount(item))
        })
    }

    fn expand_build(&self, value: Value) -> Result<Value> {
        let mut keys = wrap(value, "context");
        rewrite(&mut keys, "context", |context| match &context {
            Value::Text(text) if is_remote(text) => Ok(context),
            _ => self.locate(context),
        })?;
        rewrite(&mut keys, "args", expand_pairs)?;
        rewrite(&mut keys, "secrets", expand_sources)?;
        Ok(Value::Map(keys))
    }

    fn expand_mount(&self, item: Value) -> Result<Value> {
        let mut keys = match item {
            Value::Map(keys) => keys,
            short => split_mount(&short.into_text()?)?,
        };
        if keys.get("type") == Some(&"bind".into()) {
            rewrite(&mut keys, "source", |path| self.locate(path))?;
        }
        Ok(Value::Map(keys))
    }

    /// Fills in the values that depend on the origin, once all its files are merged.
    pub(super) fn fill_defaults(&self, root: &mut Map) -> Result<()> {
        let look_up = |name: &str| match self.variables.get(name) {
            Some(text) => self.budget.spend(text.len()).map(|()| text.as_str().into()),
            None => Ok(Value::Null),
        };
        rewrite_all(root, "services", |keys| {
            if let Some(Value::Map(build)) = keys.get_mut("build")
                && build.get("context").is_none_or(Value::is_off)
            {
                build.insert("context".into(), self.locate(".".into())?);
            }
            if let Some(Value::Map(pairs)) = keys.get_mut("environment") {
                for (name, value) in pairs.iter_mut().filter(|(_, v)| **v == Value::Null) {
                    *value = look_up(name)?;
                }
            }
            Ok(())
        })?;
        ["secrets", "configs"].into_iter().try_for_each(|key| {
            rewrite_all(root, key, |keys| {
                if let Some(Value::Text(name)) = keys.get("environment")
                    && let text @ Value::Text(_) = look_up(name)?
                {
                    keys.insert("content".into(), text);
                }
                Ok(())
            })
        })
    }
}

fn expand_sources(value: Value) -> Result<Value> {
    rewrite_items(value, |item| Ok(Value::Map(wrap(item, "source"))))
}

fn expand_names(value: Value, settings: &Value) -> Result<Value> {
    if matches!(value, Value::Map(_)) {
        return Ok(value);
    }
    let names = value.into_texts()?.into_iter();
    Ok(Value::Map(
        names.map(|name| (name, settings.clone())).collect(),
    ))
}

/// Turns a list of `NAME=VALUE` and `NAME` into a mapping.
fn expand_pairs(value: Value) -> Result<Value> {
    if matches!(value, Value::Map(_)) {
        return Ok(value);
    }
    let split = |pair: String| match pair.split_once('=') {
        Some((name, _)) if name.ends_with(char::is_whitespace) => {
            invalid(format!("a space follows the name {name:.80}"))
        }
        Some((name, text)) => Ok((name.to_owned(), text.into())),
        None => Ok((pair, Value::Null)),
    };
    let pairs = value.into_texts()?.into_iter().map(split);
    pairs.collect::<Result<_>>().map(Value::Map)
}

/// Returns a list of addresses for each name.
fn expand_hosts(value: Value) -> Result<Value> {
    let mut hosts = std::collections::BTreeMap::<String, Vec<Value>>::new();
    if let Value::Map(given) = value {
        for (name, addresses) in given {
            hosts.insert(name, addresses.into_list()?);
        }
    } else {
        for line in value.into_texts()? {
            let Some((name, addresses)) = line.split_once('=').or(line.split_once(':')) else {
                return invalid(format!("{line:.80} is not NAME=ADDRESS"));
            };
            let addresses = addresses.split(',').map(Value::from);
            hosts.entry(name.into()).or_default().extend(addresses);
        }
    }
    let lists = hosts.into_iter().map(|(k, v)| (k, Value::List(v)));
    Ok(Value::Map(lists.collect()))
}

/// Splits `[SOURCE:]TARGET[:OPTIONS]`.
fn split_mount(text: &str) -> Result<Map> {
    let parts: Vec<&str> = text.splitn(4, ':').collect();
    let (source, target, options) = match parts[..] {
        [target] if !target.is_empty() => ("", target, ""),
        [source, target] if !parts.contains(&"") => (source, target, ""),
        [source, target, options] if !parts.contains(&"") => (source, target, options),
        _ => return invalid(format!("\"{text:.300}\" is not [SOURCE:]TARGET[:OPTIONS]")),
    };
    let is_bind = source.starts_with(['.', '/', '~']);
    let kind = if is_bind { "bind" } else { "volume" };
    let mut keys = build_map([("type", kind), ("source", source), ("target", target)]);
    if is_bind {
        keys.insert("bind".into(), Value::Map(Map::new()));
    }
    for option in options.split(',') {
        match option {
            "ro" => keys.insert("read_only".into(), "true".into()),
            "rw" => keys.remove("read_only"),
            "nocopy" => keys.insert("volume".into(), Value::Map(build_map([("nocopy", "true")]))),
            _ => None,
        };
    }
    Ok(keys)
}
