//! The names by which hosts declare features and sandboxes need them. Hosts and the store share
//! these rules: see `docs/design/68-needs.md`.

use crate::ids::valid_label;

/// Begins the features that a release implements. An operator cannot declare those.
pub const BUILT_IN_PREFIX: &str = "tidepool.";
/// The features of every host of this release. A name never changes its meaning, and never leaves
/// this list: stored sandboxes need these names, and machines of 0.8 ask for them.
pub const BUILT_IN: &[&str] = &[
    "tidepool.needs",
    EGRESS,
    "tidepool.repeatable-writes",
    "tidepool.teams",
    "tidepool.placement",
    "tidepool.lifetimes",
    "tidepool.resize",
    "tidepool.volumes",
    "tidepool.groups",
    "tidepool.group-volumes",
    "tidepool.group-resize",
    "tidepool.model-servers",
    "tidepool.late-rules",
    "tidepool.container-settings",
    OWN_ID,
    "tidepool.watch",
    "tidepool.reservations",
    OWN_SIZE,
];
/// The host mounts the files by which a sandbox sees its own CPUs and memory.
pub const OWN_SIZE: &str = "tidepool.own-size";
/// The host's runs name its machine, and it takes a new id if another machine has its id.
pub const OWN_ID: &str = "tidepool.own-id";
/// The host takes no sandboxes, by its setting.
pub const NO_SANDBOXES: &str = "tidepool.no-sandboxes";
/// The host filters a sandbox's traffic. Clients tell a filtered sandbox by this need.
pub const EGRESS: &str = "tidepool.egress";
/// The host runs microVMs under KVM.
pub const VM_KVM: &str = "tidepool.vm-kvm";
/// The host emulates microVMs. A sandbox never changes between the two.
pub const VM_TCG: &str = "tidepool.vm-tcg";

const MAX_NAMES: usize = 128;
const MAX_NAME_BYTES: usize = 63;

/// Checks the limits of a list of features or needs.
pub fn check_names(names: &[String]) -> Result<(), String> {
    if names.len() > MAX_NAMES {
        let count = names.len();
        return Err(format!(
            "{count} features; at most {MAX_NAMES} are possible"
        ));
    }
    match names.iter().find(|name| !valid_label(name, MAX_NAME_BYTES)) {
        Some(name) => Err(format!(
            "\"{name:.80}\" cannot name a feature: use 1 to {MAX_NAME_BYTES} letters, digits and \
             . _ -, beginning with a letter or digit"
        )),
        None => Ok(()),
    }
}

/// Returns whether only a later release implements a feature.
pub fn is_of_later_release(name: &str) -> bool {
    name.starts_with(BUILT_IN_PREFIX)
        && !BUILT_IN.contains(&name)
        && !is_of_vms(name)
        && name != NO_SANDBOXES
}

pub fn is_of_vms(name: &str) -> bool {
    [VM_KVM, VM_TCG].contains(&name)
}

/// Explains why the host with this name and these features cannot run a sandbox, if it cannot.
pub fn check_needs(needs: &[String], host: &str, features: &[String]) -> Result<(), String> {
    let Some(need) = needs.iter().find(|need| !features.contains(need)) else {
        return Ok(());
    };
    let remedy = if is_of_vms(need) {
        "see `tidepool status` there for its microVMs".to_owned()
    } else if features.is_empty() || need.starts_with(BUILT_IN_PREFIX) {
        "upgrade it".to_owned()
    } else {
        format!("start it with `--feature {need}`")
    };
    Err(format!(
        "the sandbox needs the feature {need}, which host {host} lacks; {remedy}, or use a host \
         that has it in `tidepool host list`"
    ))
}
