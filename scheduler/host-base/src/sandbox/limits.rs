//! The limits within a sandbox's specification. A resize changes them in the sandbox's record, and
//! every later start takes them from there.

use tidepool_proto::api::SandboxLimits;
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::groups::limits::{
    MIN_CPU_MILLIS, share_cpus, share_memory, share_pids,
};

use crate::error::{HostError, Result};

pub fn read_limits(spec: &SandboxSpec) -> SandboxLimits {
    SandboxLimits {
        memory_bytes: spec.memory_bytes,
        pids: spec.pids,
        disk_bytes: spec.disk_bytes,
        cpu_millis: spec.cpu_millis,
    }
}

/// The services of a group share each limit that changes.
pub fn set_limits(spec: &mut SandboxSpec, limits: SandboxLimits) {
    let old = read_limits(spec);
    if let Some(plan) = &mut spec.group {
        let services = &mut plan.group.services;
        if let Some(bytes) = limits
            .memory_bytes
            .filter(|new| Some(*new) != old.memory_bytes)
        {
            share_memory(services, bytes);
        }
        if let Some(pids) = limits.pids.filter(|new| Some(*new) != old.pids) {
            share_pids(services, pids);
        }
        if let Some(millis) = limits.cpu_millis.filter(|new| Some(*new) != old.cpu_millis) {
            share_cpus(services, millis);
        }
    }
    (spec.memory_bytes, spec.pids) = (limits.memory_bytes, limits.pids);
    (spec.disk_bytes, spec.cpu_millis) = (limits.disk_bytes, limits.cpu_millis);
}

pub(crate) fn set_cpu_limit(spec: &mut SandboxSpec, cpu_millis: Option<u32>) {
    let limits = SandboxLimits {
        cpu_millis,
        ..read_limits(spec)
    };
    set_limits(spec, limits);
}

/// Refuses a CPU limit that leaves too little for each service.
pub fn check_cpu_shares(spec: &SandboxSpec, cpu_millis: Option<u32>) -> Result<()> {
    let count = (spec.group.as_ref()).map_or(0, |plan| plan.services().len() as u32);
    if cpu_millis.is_some_and(|millis| millis < count * MIN_CPU_MILLIS) {
        let text = format!("each of the {count} services needs at least 0.1 CPUs; raise --cpus");
        return Err(HostError::invalid(text));
    }
    Ok(())
}

/// Raises the limits of a checkpoint to those of its sandbox. Returns whether any was lower.
pub(crate) fn raise_limits(stored: &mut SandboxSpec, present: &SandboxSpec) -> bool {
    let before = read_limits(stored);
    let raised = SandboxLimits {
        memory_bytes: before.memory_bytes.max(present.memory_bytes),
        pids: before.pids.max(present.pids),
        disk_bytes: before.disk_bytes.max(present.disk_bytes),
        cpu_millis: before.cpu_millis,
    };
    set_limits(stored, raised);
    raised != before
}
