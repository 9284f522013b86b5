//! The target of CRIU and the explanation of its failures, for dumps and restores.

use super::log::{self as criu_log, CriuFailure};
use super::rpc::Criu;
use super::waiting_workers::WaitingWorkers;
use crate::checkpoint::memory::TrackedMemory;
use crate::container::runc::Runc;
use crate::error::{Result, SandboxError};
use crate::resources::cgroup::Cgroups;
use crate::resources::record::Record;
use crate::shortcuts::Shortcuts;
use std::fs;
use std::path::{Path, PathBuf};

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
    /// The directory of the sandbox, with CRIU's logs.
    pub(crate) bundle: PathBuf,
    pub(crate) images: PathBuf,
}

/// Explains a failed command by CRIU's log. Returns other errors, like a time-out, as they are.
pub(crate) fn explain_command(error: SandboxError, log: &Path) -> Result<CriuFailure> {
    match error {
        SandboxError::Command { stderr, .. } => Ok(criu_log::explain(
            &fs::read(log).unwrap_or_default(),
            &stderr,
        )),
        other => Err(other),
    }
}
