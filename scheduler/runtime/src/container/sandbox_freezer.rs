//! Freezes all sandboxes of a host at once. The lease guard does this, without the daemon.

use std::collections::BTreeSet;

use super::cgroup::Cgroups;
use crate::error::Result;

/// Freezes the sandboxes below one cgroup, and thaws those that it froze itself.
///
/// A sandbox that its user paused, or that is being captured, is frozen already. This freezer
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
            if !self.cgroups.is_frozen(cgroup).unwrap_or(true) {
                let _ = self.cgroups.request_freeze(cgroup, true);
                self.frozen.insert(cgroup.clone());
            }
        }
        Ok(children.len())
    }

    /// Thaws the sandboxes that this freezer froze or took over.
    pub fn thaw_all(&mut self) {
        for cgroup in std::mem::take(&mut self.frozen) {
            let _ = self.cgroups.request_freeze(&cgroup, false);
        }
    }
}
