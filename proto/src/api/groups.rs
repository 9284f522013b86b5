//! Groups: sandboxes with a container for each of several services.
//!
//! A [`Group`] is the field `group` of a creation. Commands, file requests and ports choose a
//! container by their field `service`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::turn::ExitStatus;

/// The most services of a group.
pub const MAX_SERVICES: usize = 16;
/// The most volumes of a group, and the most mounts of a service.
pub const MAX_GROUP_VOLUMES: usize = 64;
/// The most bytes of all archives of a group's volumes together, before base64.
pub const MAX_GROUP_ARCHIVE_BYTES: usize = 64 << 20;

/// Stands for Docker's `host-gateway`. The address is reserved, so it leads nowhere.
pub const NOWHERE: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 1);
/// The capabilities of every container, here as under Docker.
pub const CAPABILITIES: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// The names of resource limits, in the order of their numbers on Linux.
pub const ULIMITS: [&str; 16] = [
    "cpu",
    "fsize",
    "data",
    "stack",
    "core",
    "rss",
    "nproc",
    "nofile",
    "memlock",
    "as",
    "locks",
    "sigpending",
    "msgqueue",
    "nice",
    "rtprio",
    "rttime",
];

/// The containers of a sandbox. They share one host, one disk, one turn and one checkpoint.
///
/// Names of services, networks and volumes have 1 to 63 letters, digits and `. _ -`, and begin with
/// a letter or digit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Group {
    /// From 1 to 16 services.
    pub services: Vec<Service>,
    /// The service of requests that name none, and of an agent. Default: the first. The `env`,
    /// `cwd`, `user` and `mounts` of the creation apply to this service alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_service: Option<String>,
    /// Each network that a service joins must be listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<GroupNetwork>,
    /// Each volume that a service mounts must be listed. At most 64.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<GroupVolume>,
    /// The creation fails if the services are not ready after so many seconds. Default: 600, and
    /// the time that the health checks may take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_timeout_s: Option<u32>,
    /// A health check runs, and its success counts, from the start of its service on. Such a check
    /// can meet a server that is only there for the initialisation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub quick_checks: bool,
}

/// One container of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Service {
    /// Services on a common network reach it by this name.
    pub name: String,
    /// An unknown image is pulled if its name has a tag, a digest or a `/`.
    pub image: String,
    /// Replaces the image's entrypoint. With this, the image's command is not used either. But
    /// `[""]` only removes the image's entrypoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command. If entrypoint and command are empty, no program starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// `KEY=VALUE`, over the image's variables, for its program and for every command in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    /// Default: the image's working directory, or `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// `uid[:gid]` or a name in the image. Default: the image's user, or root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Default: its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Runs its program on a pseudo-terminal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Keeps the input of its program open, so that a shell does not end at once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    /// Default: the limit of the creation, or else that of the daemon. Each service has that limit
    /// for itself, and so it is with `pids` and `cpu_millis`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<u32>,
    /// CPU time in thousandths of a CPU, at least 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
    /// The size of `/dev/shm`. Default: as in other sandboxes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// Runs only while the group is created. Without a check, a started service counts as ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheck>,
    /// Its program starts once these services have reached their conditions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub depends_on: Vec<Dependency>,
    #[serde(skip_serializing_if = "Restart::is_never")]
    pub restart: Restart,
    /// The signal that asks its program to stop. Default: that of its image, or 15.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<u8>,
    /// The time between that signal and the kill. Default: 10 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_ms: Option<u64>,
    /// The networks that it joins. Without any, and without `network_of`, it has only a loopback.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<ServiceNetwork>,
    /// Shares the addresses, the ports and the loopback of this other service. Excludes `networks`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_of: Option<String>,
    /// Further lines of its `/etc/hosts`: IP addresses by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra_hosts: BTreeMap<String, String>,
    /// At most 64.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<ServiceMount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<TmpfsMount>,
    /// The resource limits of its program and of its commands, by names such as `nofile`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Shares the `VOLUME`s of the images of these services, each written as `NAME` or `NAME:ro`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_volumes_from: Vec<String>,
}

/// A resource limit of processes, where -1 stands for no limit. A limit above that of the host's
/// sandboxes is lowered to that limit, with a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

/// A command that tells whether a service is ready. An absent value comes from the check of the
/// service's image, and only then from the defaults, which are those of Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheck {
    /// The service is healthy once this ends with 0. A shell command is `["/bin/sh", "-c", TEXT]`.
    /// Default: the command of the image's check. If that is absent too, no check runs.
    pub argv: Vec<String>,
    /// The time before the first check, and between two checks. Default: 30 s. After the first
    /// check, further checks run in between; their failures do not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// A check that takes longer has failed. Default: 30 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// After so many failures, the service is unhealthy and the creation fails. Default: 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// Failures do not count for so long after the start of the service. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period_ms: Option<u64>,
    /// The time before the first check, if there is a start period. Default: 5 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval_ms: Option<u64>,
}

impl HealthCheck {
    /// Fills the gaps from the check of an image. Returns nothing if neither has a command.
    pub fn inherit(self, of_image: Option<&Self>) -> Option<Self> {
        let base = of_image.cloned().unwrap_or_default();
        let argv = [self.argv, base.argv].into_iter().find(|a| !a.is_empty())?;
        Some(Self {
            argv,
            interval_ms: self.interval_ms.or(base.interval_ms),
            timeout_ms: self.timeout_ms.or(base.timeout_ms),
            retries: self.retries.or(base.retries),
            start_period_ms: self.start_period_ms.or(base.start_period_ms),
            start_interval_ms: self.start_interval_ms.or(base.start_interval_ms),
        })
    }
}

/// A service that another service waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Dependency {
    pub service: String,
    pub condition: DependencyCondition,
    /// The waiting service starts also if the condition can no longer be met.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// The state of a service that another service waits for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// Its program has started.
    #[default]
    Started,
    /// Its health check has passed. It must have one.
    Healthy,
    /// Its program has ended with 0.
    Completed,
}

/// Whether the program of a service starts again after it has ended by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "policy", rename_all = "snake_case")]
pub enum Restart {
    #[default]
    Never,
    /// Unless it ended with 0, and at most `max_retries` times.
    OnFailure {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_retries: Option<u32>,
    },
    /// Until the service is stopped.
    Always,
}

impl Restart {
    pub fn is_never(&self) -> bool {
        *self == Self::Never
    }
}

/// A network of a group. Two services reach each other only if they share a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GroupNetwork {
    pub name: String,
    /// It leads nowhere else. Other networks lead outside as far as `network`, `private_networks`
    /// and `egress` of the creation allow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
}

/// The place of a service on a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceNetwork {
    pub network: String,
    /// Further names of the service on this network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// A directory that services of a group can mount. It is part of the group's checkpoints, and ends
/// with the group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GroupVolume {
    pub name: String,
    /// Its first content: base64 of a tar file without compression, whose owners and modes are
    /// kept. All archives of a group may have 64 MiB. A volume without an archive starts with the
    /// files that an image has at the mount's target: that of its first service in the order of
    /// the dependencies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// In place of `archive`: the key of such a tar at `/v1/builds/context`. It may be as large as
    /// the sandbox's disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
}

/// A volume of the group, or a part of it, at a path of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceMount {
    pub volume: String,
    /// A file or directory of the volume's first content, relative to its top. Default: all of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// An absolute path in the service.
    pub target: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The volume does not start with the files that this service's image has at `target`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
}

/// An empty directory in memory. Only checkpoints with processes hold its files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TmpfsMount {
    /// An absolute path in the service.
    pub target: String,
    /// Default: only the service's memory limits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The permission bits, in decimal. Default: 0o1777.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// A service of an existing group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceInfo {
    pub name: String,
    pub image: String,
    /// Requests that name no service go to this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
    /// Its address for the other services. Absent if it is on no network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

/// The program of a service in a running group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceStatus {
    pub name: String,
    /// Commands can enter a service also if its program does not run.
    pub is_running: bool,
    /// How its program ended, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<ExitStatus>,
    /// The last 4 KiB of the program's output and of its error output.
    #[serde(default)]
    pub output: String,
}

/// Chooses a service of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ServiceQuery {
    /// Default: the default service. A sandbox that is no group refuses every name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}
