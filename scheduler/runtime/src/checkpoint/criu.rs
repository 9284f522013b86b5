//! The configuration of CRIU and the explanation of its failures, for dumps and restores.
//!
//! Options that the OCI runtime does not pass on go through CRIU's configuration file.

use super::criu_log::{self, CriuFailure};
use super::criu_rpc::Criu;
use super::memory::TrackedMemory;
use super::waiting_workers::WaitingWorkers;
use crate::container::cgroup::Cgroups;
use crate::container::runc::Runc;
use crate::error::{Result, SandboxError};
use crate::files::write_unsynced;
use crate::record::Record;
use crate::shortcuts::Shortcuts;
use std::fs;
use std::path::{Path, PathBuf};

/// - `tcp-close`: CRIU restores TCP connections as closed, and `tcp` rebuilds the inner ones. The
///   running sandbox keeps all of them.
/// - `file-locks`: without it, every process that uses a database fails the dump.
/// - `link-remap`, `ghost-limit`: dump open files that have lost their name.
/// - `force-irmap`: finds watched files again by name.
/// - `network-lock skip`: nothing needs protection from packets, because connections are closed.
/// - `skip-in-flight`: ignores connections that nobody has accepted yet; `tcp` saves inner ones.
const CRIU_OPTIONS: &str = "\
tcp-close
file-locks
link-remap
ghost-limit 1G
force-irmap
network-lock skip
skip-in-flight
";

/// The sandbox whose processes are dumped or restored.
#[derive(Clone)]
pub(crate) struct CriuTarget {
    pub(crate) runc: Runc,
    pub(crate) criu: Criu,
    pub(crate) waiting_workers: WaitingWorkers,
    pub(crate) memory: TrackedMemory,
    pub(crate) shortcuts: Shortcuts,
    pub(crate) cgroups: Cgroups,
    pub(crate) record: Record,
    /// The directory of the sandbox, with CRIU's configuration, scripts and logs.
    pub(crate) bundle: PathBuf,
    pub(crate) images: PathBuf,
}

/// Writes CRIU's configuration file as [`CRIU_OPTIONS`] plus `more`, and returns its path.
pub(crate) fn write_criu_config(bundle: &Path, more: &str) -> Result<PathBuf> {
    let path = bundle.join("criu.conf");
    write_unsynced(&path, format!("{CRIU_OPTIONS}{more}").as_bytes())?;
    Ok(path)
}

/// Explains a failed command by CRIU's log. Returns other errors, like a time-out, as they are.
pub(super) fn explain_command(error: SandboxError, log: &Path) -> Result<CriuFailure> {
    match error {
        SandboxError::Command { stderr, .. } => Ok(criu_log::explain(
            &fs::read(log).unwrap_or_default(),
            &stderr,
        )),
        other => Err(other),
    }
}
