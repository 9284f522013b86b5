//! The limits of a sandbox during its restore, for `restores.rs`.
//!
//! CRIU's helpers work inside the sandbox's cgroup, which its processes may fill. So a restore has
//! wider limits, and the sandbox gets its own before any of its processes runs.

use super::device_rules::DeviceRules;
use crate::config::{SandboxSpec, TotalLimits};
use crate::container::oci_config::DEFAULT_PIDS;
use crate::error::{Context, Result};
use crate::resources::Resources;
use crate::resources::record::Record;

/// Both versions of cgroups take this for no limit.
const ALL_MEMORY: u64 = i64::MAX as u64;
/// A restore may take twice the sandbox's limits, and so much more.
const HELPER_BYTES: u64 = 128 << 20;
const HELPER_PIDS: u32 = 32;
/// The highest limit that Linux takes.
const MAX_PIDS: u32 = 1 << 22;
/// The least free memory of a sandbox whose restored state exceeds its limit.
const SLACK_BYTES: u64 = 1 << 20;

pub(super) fn widen_limits(spec: &SandboxSpec) -> SandboxSpec {
    let widen = |bytes: u64| bytes.saturating_mul(2).saturating_add(HELPER_BYTES);
    let pids = spec.pids.unwrap_or(DEFAULT_PIDS);
    SandboxSpec {
        memory_bytes: spec.memory_bytes.map(|b| widen(b).min(ALL_MEMORY)),
        pids: Some(MAX_PIDS.min(pids * 2 + HELPER_PIDS)),
        ..spec.clone()
    }
}

/// Gives a restored, frozen sandbox its own limits.
pub(super) fn narrow_limits(
    resources: &Resources,
    record: &Record,
    spec: &SandboxSpec,
) -> Result<()> {
    let (cgroups, cgroup) = (&resources.cgroups, &record.cgroup);
    let mut narrowed = spec.clone();
    // The same state can take more memory than before, for example in pages that were shared.
    if let Some(limit) = spec.memory_bytes
        && !cgroups.lower_memory_limit(cgroup, limit)?
    {
        let used = cgroups.read_usage(cgroup).memory_bytes;
        // A large excess comes from shared pages, so the sandbox had free memory before.
        let needed = used + used.saturating_sub(limit).min(limit / 4) + SLACK_BYTES;
        let sandbox = &record.name;
        tracing::info!(%sandbox, limit, needed, "a restored sandbox exceeds its memory limit");
        resources.note_due_memory_limit(sandbox, limit)?;
        narrowed.memory_bytes = Some(needed.max(limit));
    }
    cgroups.set_pid_limit(cgroup, *narrowed.pids.get_or_insert(DEFAULT_PIDS))?;
    resources.limit(record, &narrowed)
}

/// Restricts the cgroups for a restore, as the OCI runtime does for a new container.
pub(super) fn restrict_cgroups(
    resources: &Resources,
    devices: &DeviceRules,
    record: &Record,
    spec: &SandboxSpec,
) -> Result<()> {
    let attached = devices.apply(&resources.cgroups, &record.cgroup);
    attached.context(|| "cannot restrict the devices of the sandbox".into())?;
    let limits = TotalLimits {
        memory_bytes: spec.memory_bytes.unwrap_or(ALL_MEMORY),
        pids: spec.pids.unwrap_or(DEFAULT_PIDS),
    };
    resources.cgroups.set_limits(&record.cgroup, limits)
}
