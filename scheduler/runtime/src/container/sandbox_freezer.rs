//! Freezes all sandboxes of a host at once. The lease guard does this, without the daemon.

use std::collections::BTreeSet;
use std::fs;

use super::cgroup::Cgroups;
use crate::error::Result;
use crate::processes::{find_field, read_lossy};

/// Freezes the sandboxes below one cgroup, and thaws those that it froze itself.
///
/// A sandbox that its user paused, or that is being captured, stands still already. This freezer
/// leaves it alone.
pub struct SandboxFreezer {
    cgroups: Cgroups,
    parent: String,
    frozen: BTreeSet<String>,
}

impl SandboxFreezer {
    /// Prepares for the sandboxes of a [`RuntimeConfig::cgroup_parent`](crate::RuntimeConfig).
    pub fn new(cgroup_parent: &str) -> Result<Self> {
        Ok(Self {
            cgroups: Cgroups::find()?,
            parent: cgroup_parent.to_owned(),
            frozen: BTreeSet::new(),
        })
    }

    /// Takes over the sandboxes that an earlier freezer left frozen. A paused one cannot be told
    /// apart, and will be thawed too.
    pub fn take_over(&mut self) -> Result<()> {
        let mut frozen = self.cgroups.list_children(&self.parent)?;
        frozen.retain(|cgroup| self.cgroups.is_frozen(cgroup).unwrap_or(false));
        self.frozen.extend(frozen);
        Ok(())
    }

    /// Asks every running sandbox to freeze, without waiting for it. Returns how many sandboxes
    /// there are.
    ///
    /// Repeat the call: a process that forks can escape a request, and a sandbox may start to run.
    pub fn freeze_all(&mut self) -> Result<usize> {
        let children = self.cgroups.list_children(&self.parent)?;
        for cgroup in &children {
            // Skip a cgroup that was removed meanwhile.
            if self.cgroups.is_frozen(cgroup).unwrap_or(true) || self.is_being_dumped(cgroup) {
                continue;
            }
            let _ = self.cgroups.request_freeze(cgroup, true);
            self.frozen.insert(cgroup.clone());
        }
        Ok(children.len())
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

    /// Thaws the sandboxes that this freezer froze or took over, each while it holds the result of
    /// `lock` for the name of its cgroup. Returns false if it could not lock them all.
    pub fn thaw_all<L>(&mut self, lock: impl Fn(&str) -> Option<L>) -> bool {
        self.frozen.retain(|cgroup| {
            let locked = lock(cgroup.rsplit('/').next().unwrap_or_default());
            if locked.is_some() {
                let _ = self.cgroups.request_freeze(cgroup, false);
            }
            locked.is_none()
        });
        self.frozen.is_empty()
    }
}
