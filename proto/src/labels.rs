//! The labels of sandboxes: their limits, and the selection by them. Hosts, the store and the
//! command line share these rules.

use std::collections::BTreeMap;

pub type Labels = BTreeMap<String, String>;

/// The most labels of a sandbox.
pub const MAX_LABELS: usize = 64;
/// The longest key or value of a label, in bytes.
pub const MAX_LABEL: usize = 128;
/// The most bytes in all keys and values of a creation. Each event of the sandbox carries them.
pub const MAX_LABELS_BYTES: usize = 4096;

/// Splits `KEY=VALUE`.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not KEY=VALUE")),
    }
}

/// Checks the labels of a new sandbox.
pub fn check_labels(labels: &Labels) -> Result<(), String> {
    let is_valid =
        |text: &str| (1..=MAX_LABEL).contains(&text.len()) && !text.contains(char::is_control);
    for (key, value) in labels {
        if !is_valid(key) || !is_valid(value) || key.contains('=') {
            let key: String = key.chars().take(MAX_LABEL).collect();
            return Err(format!(
                "the label {key:?} is invalid: its key and its value have 1 to {MAX_LABEL} bytes \
                 each and no control characters, and its key has no ="
            ));
        }
    }
    let bytes: usize = labels.iter().map(|(k, v)| k.len() + v.len()).sum();
    if labels.len() > MAX_LABELS || bytes > MAX_LABELS_BYTES {
        return Err(format!(
            "{} labels with {bytes} bytes; a sandbox has at most {MAX_LABELS} labels with \
             {MAX_LABELS_BYTES} bytes",
            labels.len()
        ));
    }
    Ok(())
}

/// Returns whether `labels` has each of the `wanted` labels.
pub fn has_labels(labels: &Labels, wanted: &[(String, String)]) -> bool {
    (wanted.iter()).all(|(key, value)| labels.get(key) == Some(value))
}
