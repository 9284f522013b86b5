//! The result of a reading. Its paths are absolute, and belong to the caller's machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Project {
    pub name: String,
    /// The enabled services, in the order of the files.
    pub services: Vec<Service>,
    /// The service with `x-default`, else the service `default`, else the first.
    pub default_service: String,
    /// The networks that services join, and whether each is internal.
    pub networks: BTreeMap<String, bool>,
    /// The volumes that services mount.
    pub volumes: BTreeMap<String, Content>,
    /// The value of `x-quick-checks`.
    pub has_quick_checks: bool,
    /// The keys that have no effect although they have one in Docker, such as `services.a.ports`.
    pub ignored: Vec<String>,
    /// Sentences for the user, also about the ignored keys.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Service {
    pub name: String,
    /// It may be absent if there is a build.
    pub image: Option<String>,
    pub build: Option<Build>,
    pub pull: Pull,
    pub platform: Option<String>,
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    pub env: BTreeMap<String, String>,
    /// The names without a value in `environment`. They hide the variables of the image.
    pub unset_env: Vec<String>,
    pub cwd: Option<String>,
    pub user: Option<String>,
    pub hostname: Option<String>,
    pub tty: bool,
    pub stdin_open: bool,
    pub limits: Limits,
    /// Absent if the check is disabled.
    pub health_check: Option<HealthCheck>,
    pub depends_on: BTreeMap<String, Dependency>,
    pub restart: Restart,
    pub stop_signal: Option<u8>,
    pub stop_grace: Option<Duration>,
    /// Its further names on each network that it joins.
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// The service whose network stack it shares.
    pub network_of: Option<String>,
    pub extra_hosts: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    pub tmpfs: Vec<Tmpfs>,
    /// The soft and the hard value of each resource limit.
    pub ulimits: BTreeMap<String, [i64; 2]>,
    /// Its entries are `SERVICE[:MODE]`. `mounts` has their volumes, but not those of their images.
    pub volumes_from: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    pub context: String,
    /// Absent if the context's own Dockerfile or `dockerfile_text` applies.
    pub dockerfile: Option<String>,
    pub dockerfile_text: Option<String>,
    pub args: BTreeMap<String, String>,
    pub target: Option<String>,
    pub no_cache: bool,
    pub pull: bool,
    pub network: bool,
    /// The paths of secrets, by their ids.
    pub secret_files: BTreeMap<String, String>,
    /// The values of secrets, by their ids.
    pub secret_texts: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pull {
    #[default]
    Missing,
    Always,
    Never,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    pub memory_bytes: Option<u64>,
    pub pids: Option<u32>,
    pub cpu_millis: Option<u32>,
    pub shm_bytes: Option<u64>,
}

/// The image's check supplies each part that is absent or empty here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthCheck {
    pub argv: Vec<String>,
    pub interval: Option<Duration>,
    pub timeout: Option<Duration>,
    pub start_period: Option<Duration>,
    pub start_interval: Option<Duration>,
    pub retries: Option<u32>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dependency {
    pub condition: Condition,
    pub is_optional: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Condition {
    #[default]
    Started,
    Healthy,
    Completed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Restart {
    #[default]
    Never,
    /// With the most retries.
    OnFailure(Option<u32>),
    Always,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mount {
    pub volume: String,
    pub subpath: Option<String>,
    pub target: String,
    pub read_only: bool,
    pub no_copy: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tmpfs {
    pub target: String,
    pub size_bytes: Option<u64>,
    pub mode: Option<u32>,
}

/// The name of the only entry at the top of a volume with a copy or a file.
pub const ENTRY: &str = "content";

/// The first content of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The files that an image has at the mount's target.
    OfImage,
    /// A file or directory of the caller.
    Copy {
        path: String,
        /// The mounted paths at and below `path`. If a path is missing, `true` makes it an error
        /// and `false` an empty directory.
        mounted: BTreeMap<String, bool>,
    },
    File {
        text: String,
        mode: u32,
        uid: u32,
        gid: u32,
    },
}
