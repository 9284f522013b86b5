//! Freezes all sandboxes of a host at once. The lease guard does this, without the daemon.

use std::fs;

use crate::checkpoint::thaw_sandbox;
use crate::error::Result;
use crate::processes::{find_field, read_lossy};
use crate::resources::cgroup::Cgroups;

/// Freezes and thaws the sandboxes below one cgroup. A freeze uses no disk, and does not wait.
#[derive(Debug, Clone)]
pub struct SandboxFreezer {
    cgroups: Cgroups,
    parent: String,
}

impl SandboxFreezer {
    /// Prepares for the sandboxes of a [`RuntimeConfig::cgroup_parent`](crate::RuntimeConfig).
    pub fn new(cgroup_parent: &str) -> Result<Self> {
        Ok(Self {
            cgroups: Cgroups::find()?,
            parent: cgroup_parent.to_owned(),
        })
    }

    /// Lists the cgroups of all sandboxes.
    pub fn list_cgroups(&self) -> Result<Vec<String>> {
        self.cgroups.list_children(&self.parent)
    }

    /// Returns whether processes of a sandbox may run. Those of a paused sandbox do not, nor those
    /// of one that is being captured.
    pub fn is_running(&self, cgroup: &str) -> bool {
        // An error means that the cgroup was removed meanwhile.
        !self.cgroups.is_frozen(cgroup).unwrap_or(true) && !self.is_being_dumped(cgroup)
    }

    /// Asks a sandbox to freeze, unless it is gone. Repeat it: a process that forks can escape.
    pub fn freeze(&self, cgroup: &str) {
        let _ = self.cgroups.request_freeze(cgroup, true);
    }

    /// Thaws a sandbox, unless it is gone.
    pub fn thaw(&self, cgroup: &str) {
        let _ = thaw_sandbox(&self.cgroups, cgroup);
    }

    /// Returns whether CRIU holds the sandbox's init. It then holds all processes, and has thawed
    /// them only to run its own code in them. A freeze would make it wait for that for ever.
    fn is_being_dumped(&self, cgroup: &str) -> bool {
        let pids = self.cgroups.list_processes(cgroup).unwrap_or_default();
        pids.into_iter().any(|pid| {
            let status = read_lossy(format!("/proc/{pid}/status")).unwrap_or_default();
            let field = |name| find_field(&status, name).unwrap_or_default();
            let tracer = field("TracerPid:");
            if tracer == "0" || !field("NSpid:").ends_with("\t1") {
                return false;
            }
            // A debugger inside can trace the init of a nested namespace.
            let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
            namespace(tracer) == namespace("self")
        })
    }
}
