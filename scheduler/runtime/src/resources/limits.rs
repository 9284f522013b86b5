//! The methods of [`Resources`] that limit the memory, processes and CPU time of a sandbox.

use super::Resources;
use super::record::Record;
use crate::config::{SandboxName, SandboxSpec, TotalLimits};
use crate::error::{Result, blocking};
use crate::files::write_unsynced;
use crate::own_size::show_size;
use std::fs;

/// A file in the bundle with the sandbox's own memory limit, while it has a higher one.
const DUE_LIMIT_FILE: &str = "due-memory-limit";

impl Resources {
    /// Sets the limits of all sandboxes together, and those of one sandbox. Its limits of memory,
    /// swap and pids are set only if `spec` limits both memory and pids.
    pub(crate) fn limit(&self, record: &Record, spec: &SandboxSpec) -> Result<()> {
        let own = spec.memory_bytes.zip(spec.pids);
        let own = own.map(|(memory_bytes, pids)| TotalLimits { memory_bytes, pids });
        let all = self.config.total_limits;
        for (cgroup, limits) in [(&record.cgroup, own), (&self.config.cgroup_parent, all)] {
            if let Some(limits) = limits
                && let Err(e) = self.cgroups.set_limits(cgroup, limits)
            {
                tracing::warn!(%cgroup, error = %e, "cannot set all limits of a cgroup");
            }
        }
        let limit_cpu = |millis| self.cgroups.set_cpu_limit(&record.cgroup, millis);
        spec.cpu_millis.map_or(Ok(()), limit_cpu)
    }

    /// Gives a running sandbox the limits of `spec`. A higher memory limit that its restore needed
    /// stays, until [`Self::lower_memory_limit`] succeeds.
    pub async fn change_limits(&self, name: &SandboxName, spec: &SandboxSpec) -> Result<()> {
        let (this, name, spec) = (self.clone(), name.clone(), spec.clone());
        blocking(move || {
            let record = this.load_running(&name)?;
            show_size(&this.cgroups, &record, &spec, None)?;
            let (cgroups, cgroup) = (&this.cgroups, record.cgroup);
            if let Some(millis) = spec.cpu_millis {
                cgroups.lift_cpu_limit(&cgroup)?;
                cgroups.set_cpu_limit(&cgroup, millis)?;
            }
            let Some((limit, pids)) = spec.memory_bytes.zip(spec.pids) else {
                return Ok(());
            };
            let mut memory_bytes = limit;
            if this.read_due_memory_limit(&name).is_some() {
                this.note_due_memory_limit(&name, limit)?;
                memory_bytes = limit.max(cgroups.read_memory_limit(&cgroup).unwrap_or(0));
            }
            cgroups.set_limits(&cgroup, TotalLimits { memory_bytes, pids })
        })
        .await
    }

    /// Notes the own memory limit of a sandbox that has a higher one for now.
    pub(crate) fn note_due_memory_limit(&self, name: &SandboxName, limit: u64) -> Result<()> {
        let due = self.records.dir(name).join(DUE_LIMIT_FILE);
        write_unsynced(&due, limit.to_string().as_bytes())
    }

    /// Returns the own memory limit of a sandbox whose restore had to give it a higher one.
    pub fn read_due_memory_limit(&self, name: &SandboxName) -> Option<u64> {
        let due = self.records.dir(name).join(DUE_LIMIT_FILE);
        fs::read_to_string(due).ok()?.parse().ok()
    }

    /// Gives such a sandbox its own `limit`. Returns false if it does not fit yet.
    pub async fn lower_memory_limit(&self, name: &SandboxName, limit: u64) -> Result<bool> {
        let (this, own_name) = (self.clone(), name.clone());
        let lowered = blocking(move || {
            let cgroup = this.load_running(&own_name)?.cgroup;
            this.cgroups.lower_memory_limit(&cgroup, limit)
        });
        let fits = lowered.await?;
        if fits {
            let _ = fs::remove_file(self.records.dir(name).join(DUE_LIMIT_FILE));
        }
        Ok(fits)
    }
}
