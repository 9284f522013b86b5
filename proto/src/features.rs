//! The features of store nodes, and the refusal of programs that are too old for this one. See
//! `docs/design/25-features.md`.

use crate::release::{Release, VERSION};

/// Only nodes of 0.8 and later have this feature. Its agreement shows that no member is older.
pub const LAST_USE: &str = "last-use";

/// The features of this release, by their names in messages and files. No name is ever removed:
/// nodes of 0.8 ask for these, and `features.json` holds them.
pub const FEATURES: &[&str] = &[
    "certificates",
    "splits",
    "import",
    "expiry",
    "events",
    "moving-tags",
    "lasting-drains",
    "needs",
    "rows",
    "absences",
    "team-rules",
    "mending",
    "idle-expiry",
    "reservations",
    LAST_USE,
];

/// Names this release. Builds between two releases have one version, and may differ in features.
pub fn describe_release() -> String {
    format!("{VERSION} with {} store features", FEATURES.len())
}

/// Returns the version that a machine has told. A machine of 0.8 tells none, but has a feature that
/// older ones lack.
pub fn infer_version(told: &str, has_feature_of_0_8: bool) -> &str {
    if told.is_empty() && has_feature_of_0_8 {
        "0.8"
    } else {
        told
    }
}

/// Refuses a `peer` whose version is too old or unknown. `own` names this program in the refusal.
pub fn check_version(peer: &str, version: &str, own: &str, remedy: &str) -> Result<(), String> {
    let oldest = Release::OLDEST_PEER;
    let runs = match Release::parse(version) {
        Some(release) if !release.is_too_old() => return Ok(()),
        Some(_) => format!("{version:.40}"),
        None => format!("a release before {oldest}"),
    };
    Err(format!(
        "{peer} runs {runs}, and {own} runs {VERSION}, which needs {oldest} or newer; {remedy}"
    ))
}
