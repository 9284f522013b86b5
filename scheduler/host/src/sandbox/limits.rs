//! The limits within a sandbox's specification. A resize changes them in the sandbox's record, and
//! every later start takes them from there.

use tidepool_proto::api::SandboxLimits;
use tidepool_proto::needs;
use tidepool_runtime::SandboxSpec;

use crate::error::{HostError, Result};
use crate::sandbox::record::SandboxRecord;

/// Refuses the kinds of sandboxes whose limits are fixed at their creation.
pub(crate) fn check_resizable(record: &SandboxRecord) -> Result<()> {
    let why = if record.needs.iter().any(|need| needs::is_of_vms(need)) {
        "it is a microVM, whose kernel knows its memory, CPUs and disk only from its start"
    } else if record.needs.iter().any(|need| need == needs::GROUPS) {
        "it is a group, whose services have limits of their own"
    } else {
        return Ok(());
    };
    Err(HostError::invalid(format!(
        "{} cannot be resized: {why}; create a larger sandbox, and copy the files with \
         `tidepool cp`",
        record.name
    )))
}

pub(crate) fn read_limits(spec: &SandboxSpec) -> SandboxLimits {
    SandboxLimits {
        memory_bytes: spec.memory_bytes,
        pids: spec.pids,
        disk_bytes: spec.disk_bytes,
        cpu_millis: spec.cpu_millis,
    }
}

pub(crate) fn set_limits(spec: &mut SandboxSpec, limits: SandboxLimits) {
    (spec.memory_bytes, spec.pids) = (limits.memory_bytes, limits.pids);
    (spec.disk_bytes, spec.cpu_millis) = (limits.disk_bytes, limits.cpu_millis);
}

/// Raises the limits of a checkpoint to those of its sandbox. Returns whether any was lower.
pub(crate) fn raise_limits(stored: &mut SandboxSpec, present: &SandboxSpec) -> bool {
    let before = read_limits(stored);
    stored.memory_bytes = stored.memory_bytes.max(present.memory_bytes);
    stored.pids = stored.pids.max(present.pids);
    stored.disk_bytes = stored.disk_bytes.max(present.disk_bytes);
    read_limits(stored) != before
}
