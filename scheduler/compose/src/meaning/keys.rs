//! The treatment of each key of Compose that no reader takes. `docs/compose.md` has the same lists.

use Treatment::{Harmless, Ignored, Refused};

#[derive(Clone, Copy)]
pub(super) enum Treatment {
    /// It concerns only a container engine, and no program in a service can tell.
    Harmless,
    /// Programs mostly work without it. The user gets a warning with this reason.
    Ignored(&'static str),
    Refused,
}

/// Keys, separated by spaces, with their treatment.
pub(super) struct Leftovers(&'static [(&'static str, Treatment)]);

impl Leftovers {
    pub(super) fn find_treatment(&self, key: &str) -> Option<Treatment> {
        let has_key = |keys: &str| keys.split(' ').any(|listed| listed == key);
        let found = self.0.iter().find(|(keys, _)| has_key(keys));
        found.map(|(_, treatment)| *treatment)
    }
}

const SAME_FOR_ALL: Treatment = Ignored("this setting is the same for all sandboxes");

pub(super) const NONE: Leftovers = Leftovers(&[]);
pub(super) const PROJECT: Leftovers = Leftovers(&[("models name version", Harmless)]);

pub(super) const SERVICE: Leftovers = Leftovers(&[
    (
        "annotations attach develop expose init label_file labels logging mem_reservation \
         mem_swappiness memswap_limit pull_refresh_after",
        Harmless,
    ),
    ("ports", Ignored("reach a port with `tidepool port`")),
    (
        "dns dns_opt dns_search domainname mac_address",
        Ignored("the host sets up the network"),
    ),
    ("read_only", Ignored("the service can write to its root")),
    ("pre_stop", Ignored("the command does not run")),
    (
        "blkio_config cap_drop cpu_count cpu_percent cpu_rt_period cpu_rt_runtime cpu_shares \
         cpuset group_add oom_kill_disable oom_score_adj security_opt storage_opt sysctls",
        SAME_FOR_ALL,
    ),
    (
        "cgroup_parent credential_spec device_cgroup_rules devices external_links gpus models \
         pid post_start pre_start privileged provider use_api_socket userns_mode uts",
        Refused,
    ),
]);

pub(super) const BUILD: Leftovers = Leftovers(&[
    (
        "cache_from cache_to isolation labels provenance sbom tags",
        Harmless,
    ),
    (
        "platforms",
        Ignored("images are built for the platform of the host"),
    ),
    ("shm_size ulimits", SAME_FOR_ALL),
    (
        "additional_contexts entitlements extra_hosts privileged ssh",
        Refused,
    ),
]);
pub(super) const BUILD_SECRET: Leftovers = Leftovers(&[("gid mode uid", Harmless)]);

pub(super) const DEPLOY: Leftovers = Leftovers(&[
    ("labels", Harmless),
    (
        "endpoint_mode placement rollback_config update_config",
        Refused,
    ),
]);
pub(super) const RESERVATIONS: Leftovers = Leftovers(&[
    ("cpus memory", Harmless),
    ("devices generic_resources", Refused),
]);
pub(super) const RESTART_POLICY: Leftovers = Leftovers(&[("delay window", Harmless)]);
pub(super) const DEPENDENCY: Leftovers = Leftovers(&[("restart", Harmless)]);

pub(super) const NETWORK: Leftovers = Leftovers(&[
    ("attachable enable_ipv4 labels", Harmless),
    (
        "enable_ipv6 ipam",
        Ignored("the host chooses the IPv4 addresses of services"),
    ),
    (
        "external",
        Ignored("the network has only the services of this project"),
    ),
    ("driver_opts", Refused),
]);
pub(super) const SERVICE_NETWORK: Leftovers = Leftovers(&[
    ("gw_priority priority", Harmless),
    (
        "interface_name mac_address",
        Ignored("the host sets up the network"),
    ),
    (
        "driver_opts ipv4_address ipv6_address link_local_ips",
        Refused,
    ),
]);

pub(super) const VOLUME: Leftovers = Leftovers(&[
    ("labels", Harmless),
    (
        "external",
        Ignored("the volume is new, and ends with the sandbox"),
    ),
]);
pub(super) const MOUNT: Leftovers = Leftovers(&[("consistency image", Harmless)]);
pub(super) const MOUNT_BIND: Leftovers = Leftovers(&[("propagation recursive selinux", Harmless)]);
pub(super) const MOUNT_VOLUME: Leftovers = Leftovers(&[("labels", Harmless)]);
pub(super) const SECRET: Leftovers = Leftovers(&[
    ("labels name", Harmless),
    ("driver driver_opts external template_driver", Refused),
]);
