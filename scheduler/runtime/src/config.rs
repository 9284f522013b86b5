//! The specification of a sandbox and the configuration of its host, with all their limits.
//!
//! The host daemon fills them in and passes them to [`crate::Resources`].

use crate::error::{Result, SandboxError};
use crate::link_range::LinkRange;
use crate::program_paths::find_program;
use crate::shortcuts::Shortcuts;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use tidepool_proto::api::Isolation;
use tidepool_proto::api::groups::{MAX_SERVICES, TmpfsMount, Ulimit};
use tidepool_scheduler_core::groups::GroupSpec;

const MAX_ENV_BYTES: usize = 32 * 1024;
const MAX_ENV_VARS: usize = 1024;
const MAX_MOUNTS: usize = 64;
const MAX_TEXT_BYTES: usize = 1024;
const MAX_LOWER: usize = 64;
const MIN_MEMORY_BYTES: u64 = 16 << 20;
const MIN_VM_MEMORY_BYTES: u64 = 256 << 20;
/// The C library's sets of CPUs have so many bits.
pub(crate) const MAX_SHOWN_CPUS: u32 = 1024;

fn invalid<T>(why: impl Into<String>) -> Result<T> {
    Err(SandboxError::Invalid(why.into()))
}

/// The programs and directories that a host uses for its sandboxes.
#[derive(Debug, Clone)]
pub struct RuntimeConfig {
    /// The OCI runtime: runc 1.2.8, 1.3.3, 1.4.0 or newer.
    pub runc: PathBuf,
    /// CRIU 4.2.1 or newer.
    pub criu: PathBuf,
    /// Holds the records of running sandboxes, for one host daemon. A reboot may clear it.
    pub run_dir: PathBuf,
    /// Holds the init programs, which must survive reboots.
    pub state_dir: PathBuf,
    /// The parent cgroup of all sandboxes.
    pub cgroup_parent: String,
    /// Limits for all sandboxes together, if any.
    pub total_limits: Option<TotalLimits>,
    /// The addresses of the links to sandboxes with a network.
    pub link_range: LinkRange,
    /// Ranges that count as private networks, besides the standard ranges.
    pub private_ranges: Vec<Ipv4Net>,
    /// Receives the results of the trials of shortcuts.
    pub shortcuts: Shortcuts,
}

/// The limits of all sandboxes of a host together, even if their own limits add up to more.
/// `Resources` also uses this type for the cgroup of a single sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TotalLimits {
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub pids: u32,
}

impl RuntimeConfig {
    /// Finds runc and CRIU by `TIDEPOOL_RUNC` and `TIDEPOOL_CRIU`, else where a package or
    /// `ops/setup` installs them, else in `PATH`.
    pub fn new(run_dir: PathBuf, state_dir: PathBuf) -> Self {
        Self {
            runc: find_program("TIDEPOOL_RUNC", "runc"),
            criu: find_program("TIDEPOOL_CRIU", "criu"),
            run_dir,
            state_dir,
            cgroup_parent: "tidepool".into(),
            total_limits: None,
            link_range: LinkRange::default(),
            private_ranges: Vec::new(),
            shortcuts: Shortcuts::default(),
        }
    }

    pub(crate) fn validate(&self) -> Result<()> {
        for dir in [&self.run_dir, &self.state_dir] {
            if !dir.is_absolute() {
                return invalid(format!("{} is not an absolute path", dir.display()));
            }
        }
        let parent = &self.cgroup_parent;
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        if parent.is_empty() || !parent.bytes().all(is_plain) {
            return invalid(format!(
                "{parent:?} is not a cgroup name: use letters, digits, '-' and '_'"
            ));
        }
        Ok(())
    }
}

/// The name of a sandbox: 1 to 63 of `a-z`, `0-9`, `-`, `_` and `.`, starting with a letter or
/// digit.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SandboxName(String);

impl SandboxName {
    /// Checks a name.
    pub fn new(name: &str) -> Result<Self> {
        let mut bytes = name.bytes();
        let first = bytes
            .next()
            .is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        let rest =
            bytes.all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_.".contains(&b));
        if first && rest && name.len() <= 63 {
            return Ok(Self(name.to_owned()));
        }
        invalid(format!(
            "{name:?} is not a sandbox name: use 1 to 63 of a-z, 0-9, '-', '_' and '.', \
             starting with a letter or digit"
        ))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SandboxName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for SandboxName {
    type Error = SandboxError;
    fn try_from(name: String) -> Result<Self> {
        Self::new(&name)
    }
}

impl From<SandboxName> for String {
    fn from(name: SandboxName) -> Self {
        name.0
    }
}

/// The network access of a sandbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    /// Its own loopback only.
    #[default]
    None,
    /// Public addresses, through the host's address.
    Nat,
    /// Also the private networks that the host reaches.
    PrivateNat,
}

/// A directory or file of the host inside a sandbox. Checkpoints do not cover it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostMount {
    /// The path on the host, absolute.
    pub source: PathBuf,
    /// The path inside, absolute.
    pub target: PathBuf,
    /// Whether the sandbox may only read it.
    pub read_only: bool,
}

/// A directory of a sandbox that is mounted onto itself, so that it stays at its path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundDir {
    /// The path inside, absolute and without symbolic links.
    pub path: PathBuf,
    pub read_only: bool,
}

impl BoundDir {
    fn validate(&self) -> Result<()> {
        let path = &self.path;
        if !is_plain_path(path) {
            return invalid(format!(
                "the path of a volume has at most {MAX_TEXT_BYTES} bytes"
            ));
        }
        // The host writes the sandbox's name and its libraries there.
        if is_reserved(path) || path == Path::new("/etc") || path.starts_with("/etc/tidepool") {
            return invalid(format!(
                "no volume can be mounted at {}, which the sandbox needs",
                path.display()
            ));
        }
        Ok(())
    }
}

/// The specification of a sandbox. A restore needs the same value as the creation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SandboxSpec {
    /// The host name inside; if empty, the sandbox's name.
    pub hostname: String,
    /// Environment variables of every job, as `NAME=value`.
    pub env: Vec<String>,
    /// The working directory of jobs; if empty, `/`.
    pub cwd: String,
    /// The user of jobs: `name` or `uid`, with an optional `:group`; if empty, root.
    pub user: String,
    /// The memory limit in bytes; if absent, the sandbox has no limit of its own.
    pub memory_bytes: Option<u64>,
    /// The limit of processes and threads; 4096 if absent.
    pub pids: Option<u32>,
    /// The limit of its own files in bytes. This crate does not enforce it: the caller puts the
    /// upper on a disk of that size.
    pub disk_bytes: Option<u64>,
    /// The limit of its CPU time in thousandths of a CPU; if absent, it may use all CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
    /// The size of `/dev/shm`; 512 MiB if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<TmpfsMount>,
    /// The resource limits of its jobs, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Further lines of its first `/etc/hosts`: IP addresses by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra_hosts: BTreeMap<String, String>,
    /// Its network access.
    pub network: Network,
    /// Whether its traffic ends at the [`crate::Router`], for the host to pass on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub filtered: bool,
    /// The host's files and directories inside.
    pub mounts: Vec<HostMount>,
    /// The directories of its volumes. Each comes before those in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bound_dirs: Vec<BoundDir>,
    /// Whether its programs may make namespaces and mounts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nested_namespaces: bool,
    /// Whether its programs count its limits of CPUs and memory, in place of the host's size.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub own_size: bool,
    #[serde(skip_serializing_if = "Isolation::is_container")]
    pub isolation: Isolation,
    /// The time limit of CRIU in seconds; 120 if absent.
    pub criu_timeout_s: Option<u64>,
    /// The digest of its init program ([`crate::Resources::init_digest`]); if absent, this host's
    /// own. A restore needs the program that the sandbox was created with.
    pub init: Option<String>,
    /// Set for a group. Its limits of memory, processes and CPU time are those of all services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Box<GroupSpec>>,
    /// Set for the container of a service. It follows from the group, and so is not stored.
    #[serde(skip)]
    pub member: Option<Box<MemberSetup>>,
}

/// The ports of the inits of a group, one for each position. Services may share a loopback.
pub const INIT_PORTS_OF_GROUP: Range<u16> = 7430..7430 + MAX_SERVICES as u16;

/// The settings that only the container of a service has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSetup {
    pub claim: SandboxName,
    pub position: usize,
    /// The position of the service that owns its network namespace.
    pub network: usize,
    /// Its first `/etc/hosts`.
    pub hosts: String,
}

impl SandboxSpec {
    /// Returns the highest memory limit of one of its containers.
    pub fn find_highest_memory_limit(&self) -> Option<u64> {
        match &self.group {
            Some(plan) => plan.services().iter().filter_map(|s| s.memory_bytes).max(),
            None => self.memory_bytes,
        }
    }

    pub(crate) fn hostname_or<'a>(&'a self, name: &'a SandboxName) -> &'a str {
        if self.hostname.is_empty() {
            name.as_str()
        } else {
            &self.hostname
        }
    }

    /// Returns the time limit of CRIU.
    pub fn criu_timeout(&self) -> Duration {
        Duration::from_secs(self.criu_timeout_s.unwrap_or(120).clamp(1, 3600))
    }

    /// Checks every limit.
    pub fn validate(&self) -> Result<()> {
        let host_ok = |h: &str| {
            h.len() <= 63
                && h.bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        };
        if !host_ok(&self.hostname) {
            return invalid(format!(
                "{:?} is not a host name: use up to 63 letters, digits, '-', '_' and '.'",
                self.hostname
            ));
        }
        if self.env.len() > MAX_ENV_VARS
            || self.env.iter().map(|v| v.len() + 4).sum::<usize>() > MAX_ENV_BYTES
        {
            return invalid(
                "the environment is too large: at most 1024 variables and 32 KiB in total \
                 are possible",
            );
        }
        for var in &self.env {
            let named = var
                .split_once('=')
                .is_some_and(|(name, _)| !name.is_empty());
            if !named || var.contains('\0') {
                return invalid(format!("{var:?} is not of the form NAME=value"));
            }
        }
        if !self.cwd.is_empty() && !is_plain_path(Path::new(&self.cwd)) {
            return invalid(format!(
                "the working directory {:?} is not an absolute path",
                self.cwd
            ));
        }
        if self.user.len() > MAX_TEXT_BYTES || self.user.contains('\0') {
            return invalid(format!(
                "the user name is longer than {MAX_TEXT_BYTES} bytes or contains a zero byte"
            ));
        }
        if self.memory_bytes.is_some_and(|m| m < MIN_MEMORY_BYTES) {
            return invalid("a sandbox needs at least 16 MiB of memory");
        }
        if self.memory_bytes.is_some_and(|m| m > i64::MAX as u64) {
            return invalid("the memory limit must be below 8 EiB");
        }
        if self.pids.is_some_and(|p| p < 4) {
            return invalid("a sandbox needs room for at least 4 processes");
        }
        if self.pids.is_some_and(|p| p > 1 << 22) {
            return invalid("Linux allows a limit of at most 4194304 processes");
        }
        // With less, a freeze and a dump would mostly wait for the sandbox's next share of time.
        if self.cpu_millis.is_some_and(|millis| millis < 100) {
            return invalid("a sandbox needs at least 0.1 CPUs");
        }
        if self.own_size && self.cpu_millis > Some(MAX_SHOWN_CPUS * 1000) {
            return invalid(format!(
                "a sandbox with --own-size can have at most {MAX_SHOWN_CPUS} CPUs"
            ));
        }
        let disk_sizes = 16 * 1024 * 1024..=8 << 40;
        if self.disk_bytes.is_some_and(|d| !disk_sizes.contains(&d)) {
            return invalid("the disk of a sandbox can have 16 MiB to 8 TiB");
        }
        if self.mounts.len() > MAX_MOUNTS {
            return invalid(format!(
                "{} host mounts; at most {MAX_MOUNTS} are possible",
                self.mounts.len()
            ));
        }
        self.bound_dirs.iter().try_for_each(BoundDir::validate)?;
        for m in &self.mounts {
            if !is_plain_path(&m.source) || !is_plain_path(&m.target) {
                return invalid(format!(
                    "a host mount needs plain absolute paths, not {m:?}"
                ));
            }
            if is_reserved(&m.target) {
                return invalid(format!(
                    "nothing of the host can be mounted at {}",
                    m.target.display()
                ));
            }
        }
        if self
            .init
            .as_ref()
            .is_some_and(|d| d.len() != 64 || !d.bytes().all(|b| b.is_ascii_hexdigit()))
        {
            return invalid("the init program's digest is not 64 hexadecimal digits");
        }
        match self.isolation {
            Isolation::Container => Ok(()),
            Isolation::Vm => self.validate_vm(),
        }
    }

    /// Returns the lowest memory limit that its isolation allows.
    pub fn min_memory_bytes(&self) -> u64 {
        if self.isolation.is_container() {
            MIN_MEMORY_BYTES
        } else {
            MIN_VM_MEMORY_BYTES
        }
    }

    fn validate_vm(&self) -> Result<()> {
        if self
            .memory_bytes
            .is_some_and(|m| !(MIN_VM_MEMORY_BYTES..=256 << 30).contains(&m))
        {
            return invalid("a microVM can have 256 MiB to 256 GiB of memory");
        }
        if self.cpu_millis.is_some_and(|millis| millis > 64_000) {
            return invalid("a microVM can have at most 64 CPUs");
        }
        Ok(())
    }
}

/// Returns whether the kernel or the host fills a path of every sandbox.
fn is_reserved(path: &Path) -> bool {
    let reserved = ["/proc", "/sys", "/dev", "/.tidepool"];
    path == Path::new("/") || reserved.iter().any(|dir| path.starts_with(dir))
}

/// Returns whether a path is absolute, has no `..`, and is not too long.
pub(crate) fn is_plain_path(path: &Path) -> bool {
    let plain = |c: Component<'_>| matches!(c, Component::RootDir | Component::Normal(_));
    let text = path.as_os_str().as_encoded_bytes();
    path.is_absolute()
        && path.components().all(plain)
        && text.len() <= MAX_TEXT_BYTES
        && !text.contains(&0)
}

/// The directories that make a sandbox's root. `upper` and `work` must be on one filesystem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    /// Read-only layers, the topmost first. Each is a directory, or a block device with an EROFS.
    pub lower: Vec<PathBuf>,
    /// Directories with the contents of lower files that have only metadata, in search order.
    #[serde(default)]
    pub contents: Vec<PathBuf>,
    /// The sandbox's own changes.
    pub upper: PathBuf,
    /// The scratch space of overlayfs.
    pub work: PathBuf,
    /// The mount point of the result.
    pub merged: PathBuf,
}

impl Layers {
    /// Checks that every path can be passed to overlayfs.
    pub fn validate(&self) -> Result<()> {
        if self.lower.is_empty() || self.lower.len() > MAX_LOWER {
            return invalid(format!("a sandbox needs 1 to {MAX_LOWER} lower layers"));
        }
        for path in
            self.lower
                .iter()
                .chain(&self.contents)
                .chain([&self.upper, &self.work, &self.merged])
        {
            let text = path.as_os_str().as_encoded_bytes();
            if !is_plain_path(path) || text.iter().any(|b| b":,\\\n\"".contains(b)) {
                return invalid(format!(
                    "{} cannot be a layer: layers have plain absolute paths without ':', ',', \
                     '\\' and quotes",
                    path.display()
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_name_outside_its_alphabet_is_refused() {
        for good in ["a", "0", "a-b_c.d", &"x".repeat(63)] {
            assert!(SandboxName::new(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "-a",
            ".a",
            "A",
            "a/b",
            "a b",
            "a\0",
            "..",
            &"x".repeat(64),
        ] {
            assert!(SandboxName::new(bad).is_err(), "{bad}");
        }
        assert!(serde_json::from_str::<SandboxName>("\"../x\"").is_err());
    }

    #[test]
    fn spec_beyond_a_limit_is_refused() {
        let good = SandboxSpec {
            env: vec!["A=b=c".into()],
            cwd: "/tmp".into(),
            ..SandboxSpec::default()
        };
        assert!(good.validate().is_ok());
        let mount = |source: &str, target: &str| SandboxSpec {
            mounts: vec![HostMount {
                source: source.into(),
                target: target.into(),
                read_only: true,
            }],
            ..SandboxSpec::default()
        };
        assert!(mount("/data", "/mnt/data").validate().is_ok());
        let bad = [
            SandboxSpec {
                hostname: "a b".into(),
                ..SandboxSpec::default()
            },
            SandboxSpec {
                env: vec!["=x".into()],
                ..SandboxSpec::default()
            },
            SandboxSpec {
                env: vec!["A=\0".into()],
                ..SandboxSpec::default()
            },
            SandboxSpec {
                env: vec![format!("A={}", "x".repeat(40_000))],
                ..SandboxSpec::default()
            },
            SandboxSpec {
                cwd: "tmp".into(),
                ..SandboxSpec::default()
            },
            SandboxSpec {
                cwd: "/tmp/../..".into(),
                ..SandboxSpec::default()
            },
            SandboxSpec {
                memory_bytes: Some(1),
                ..SandboxSpec::default()
            },
            SandboxSpec {
                disk_bytes: Some(1 << 50),
                ..SandboxSpec::default()
            },
            SandboxSpec {
                init: Some("../../x".into()),
                ..SandboxSpec::default()
            },
            mount("data", "/mnt"),
            mount("/data", "/"),
            mount("/data", "/proc/1"),
            mount("/data", "/.tidepool/init"),
        ];
        for spec in bad {
            assert!(spec.validate().is_err(), "{spec:?}");
        }
    }

    #[test]
    fn layer_path_with_special_characters_is_refused() {
        let layers = |upper: &str| Layers {
            lower: vec!["/l".into()],
            contents: Vec::new(),
            upper: upper.into(),
            work: "/w".into(),
            merged: "/m".into(),
        };
        assert!(layers("/u").validate().is_ok());
        for bad in ["u", "/u:v", "/u,lowerdir=/", "/u\\", "/u/../v"] {
            assert!(layers(bad).validate().is_err(), "{bad}");
        }
    }
}
