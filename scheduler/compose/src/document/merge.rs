//! Lays one document over another. Both are in their long form.

use std::collections::BTreeMap;

use crate::error::{Result, invalid};
use crate::value::{Map, Value};

/// The keys that a document tags with `!reset` or `!override`, as a tree.
#[derive(Clone, Default)]
pub(super) struct Resets {
    is_reset: bool,
    below: BTreeMap<String, Resets>,
}

impl Resets {
    pub(super) fn find_below(&self, path: &[&str]) -> Option<&Self> {
        (path.iter()).try_fold(self, |resets, key| resets.below.get(*key))
    }

    /// Removes the tagged keys from an earlier document.
    pub(super) fn apply(&self, map: &mut Map) {
        for (key, resets) in &self.below {
            if resets.is_reset {
                map.remove(key);
            } else if let Some(Value::Map(inner)) = map.get_mut(key) {
                resets.apply(inner);
            }
        }
    }
}

/// Removes the tags from a document, and the values with `!reset`.
pub(super) fn take_resets(value: &mut Value) -> Resets {
    let mut resets = Resets::default();
    match value {
        Value::Reset => resets.is_reset = true,
        Value::Override(inner) => {
            *value = std::mem::take(inner);
            take_resets(value);
            resets.is_reset = true;
        }
        Value::List(items) => items.retain_mut(|item| {
            take_resets(item);
            *item != Value::Reset
        }),
        Value::Map(map) => map.retain(|key, item| {
            let below = take_resets(item);
            if below.is_reset || !below.below.is_empty() {
                resets.below.insert(key.clone(), below);
            }
            *item != Value::Reset
        }),
        _ => {}
    }
    resets
}

/// `path` has the keys that lead to both mappings. Lists are joined; their readers drop the
/// entries that a later entry replaces.
pub(super) fn merge_maps(base: &mut Map, over: Map, path: &[&str]) -> Result<()> {
    for (key, new) in over {
        let Some(old) = base.get_mut(&key) else {
            base.insert(key, new);
            continue;
        };
        let path = [path, &[key.as_str()]].concat();
        match (old, new) {
            (old, new) if is_replaced(&path) => *old = new,
            (_, Value::Null) => {}
            (Value::Map(old), Value::Map(new)) => merge_maps(old, new, &path)?,
            (Value::List(old), Value::List(new)) => old.extend(new),
            (Value::Map(_) | Value::List(_), _) => {
                return invalid(format!(
                    "{:.300} has two shapes that cannot merge",
                    path.join(".")
                ));
            }
            (old, new) => *old = new,
        }
    }
    Ok(())
}

fn is_replaced(path: &[&str]) -> bool {
    match path {
        ["services", _, rest @ ..] => {
            matches!(
                rest,
                ["command" | "entrypoint"]
                    | ["healthcheck", "test"]
                    | ["environment", _]
                    | ["build", "args", _]
            ) || is_unread(rest)
        }
        ["services"] => false,
        [top] => top.starts_with("x-"),
        _ => is_unread(path),
    }
}

/// These keys have several shapes, and their content does not matter to a group.
fn is_unread(path: &[&str]) -> bool {
    const KEYS: &str = "additional_contexts annotations dns dns_opt dns_search extra_hosts gpus \
        label_file labels models ssh sysctls";
    let is_listed = |key: &str| KEYS.split(' ').any(|listed| listed == key);
    match path {
        ["extra_hosts"] => false,
        ["build", "ulimits"] => true,
        [key] | ["build" | "deploy", key] | ["networks" | "volumes", _, key] => is_listed(key),
        _ => false,
    }
}
