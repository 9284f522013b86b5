//! The names by which hosts declare features and sandboxes need them. Hosts and the store share
//! these rules: see `docs/design/68-needs.md`.

use crate::ids::valid_label;

/// Begins the features that a release implements. An operator cannot declare those.
pub const BUILT_IN_PREFIX: &str = "tidepool.";
/// The features of every host of this release. A name never changes its meaning.
pub const BUILT_IN: &[&str] = &[
    // The host checks needs, and keeps unknown fields of a sandbox's record.
    "tidepool.needs",
    EGRESS,
    REPEATABLE_WRITES,
    TEAMS,
    PLACEMENT,
    LIFETIMES,
    RESIZE,
    VOLUMES,
    GROUPS,
    GROUP_VOLUMES,
    GROUP_RESIZE,
    MODEL_SERVERS,
    LATE_RULES,
    CONTAINER_SETTINGS,
    OWN_ID,
    WATCH,
    RESERVATIONS,
    OWN_SIZE,
];
/// The host mounts the files by which a sandbox sees its own CPUs and memory.
pub const OWN_SIZE: &str = "tidepool.own-size";
/// The host can leave the sum of a team's reservations to the store.
pub const RESERVATIONS: &str = "tidepool.reservations";
/// The host can watch both the times to live and the time-outs of the E2B API for its domain.
pub const WATCH: &str = "tidepool.watch";
/// The host's runs name its machine, and it takes a new id if another machine has its id.
pub const OWN_ID: &str = "tidepool.own-id";
/// The host takes no sandboxes, by its setting.
pub const NO_SANDBOXES: &str = "tidepool.no-sandboxes";
/// The host filters a sandbox's traffic, and keeps its ledger of writes.
pub const EGRESS: &str = "tidepool.egress";
/// The host lets the writes pass that a policy calls `repeatable`.
pub const REPEATABLE_WRITES: &str = "tidepool.repeatable-writes";
/// The host ends a turn at each step that a sandbox sends to one of its model servers.
pub const MODEL_SERVERS: &str = "tidepool.model-servers";
/// The host filters a sandbox that has got its first rules after its creation.
pub const LATE_RULES: &str = "tidepool.late-rules";
/// The host applies ulimits, the tmpfs of a plain container, and the removal after a main command.
pub const CONTAINER_SETTINGS: &str = "tidepool.container-settings";
/// The host applies the quotas and grants of a sandbox's team.
pub const TEAMS: &str = "tidepool.teams";
/// The host reports its load, and moves its sandboxes by itself while it is draining.
pub const PLACEMENT: &str = "tidepool.placement";
/// The host gives new sandboxes times to live and labels, and can watch the former.
pub const LIFETIMES: &str = "tidepool.lifetimes";
/// The host runs sandboxes of several containers.
pub const GROUPS: &str = "tidepool.groups";
/// The host mounts named volumes and images in the default service of a group.
pub const GROUP_VOLUMES: &str = "tidepool.group-volumes";
/// The host shares the limits in the record of a group among the group's services.
pub const GROUP_RESIZE: &str = "tidepool.group-resize";
/// The host starts a sandbox with the limits of its record, which may exceed its checkpoint's.
pub const RESIZE: &str = "tidepool.resize";
/// The host mounts volumes, and saves their files before it removes their writer.
pub const VOLUMES: &str = "tidepool.volumes";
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
