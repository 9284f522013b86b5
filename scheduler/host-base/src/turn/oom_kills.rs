//! Counts the processes that were killed for lack of memory, for turns and for deaths.

use tidepool_proto::ErrorReason;
use tidepool_proto::turn::Evidence;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::record::{LocalRecord, name_instance};
use crate::sandbox::{RunningSandbox, Sandbox};

/// Counts all processes that the kernel killed in a sandbox for lack of memory. 0 if nothing is
/// left of the sandbox.
pub fn count_oom_kills(host: &HostContext, local: &LocalRecord) -> u64 {
    let name = name_instance(local.id, local.has_second_name).ok();
    name.map_or(0, |name| host.backends.count_oom_kills(&name))
}

fn count_limit_hits(host: &HostContext, local: &LocalRecord) -> Option<u64> {
    let name = name_instance(local.id, local.has_second_name).ok()?;
    host.backends.count_limit_hits(&name)
}

/// Returns whether the kernel has killed a process since the last turn, while the limit of all
/// sandboxes was reached, or below the sandbox's own limit: then the machine was short of memory.
/// A sandbox that may outgrow the whole host has only itself to blame.
pub fn is_harmed_by_shortage(host: &HostContext, running: &RunningSandbox) -> bool {
    let local = &running.local;
    let limit = local.spec.find_highest_memory_limit();
    limit.is_some_and(|limit| limit <= host.room.total_bytes)
        && count_oom_kills(host, local) > local.oom_kills
        && (host.room.count_shortages() != running.seen_shortages
            || count_limit_hits(host, local) == Some(running.seen_limit_hits))
}

/// Fails the turn of a harmed instance. Another instance then runs its commands again. Returns true
/// if the instance is harmed, and has to go on.
pub(super) fn refuse_if_harmed(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &mut RunningSandbox,
) -> Result<bool> {
    let shortages = host.room.count_shortages();
    let is_harmed = is_harmed_by_shortage(host, running);
    // A host that is alone has no better place for the sandbox.
    if is_harmed && host.lease.is_some() && host.room.request_rescue(sandbox.id) {
        let text = "the host ran out of memory, and restores the sandbox; repeat the request";
        return Err(HostError::unavailable(ErrorReason::Starting, text));
    }
    running.seen_shortages = shortages;
    Ok(is_harmed)
}

/// Notes processes that the kernel killed since the last turn for lack of memory, while init
/// lived on. Returns their line of evidence.
pub(crate) fn note_oom_kills(
    host: &HostContext,
    sandbox: &Sandbox,
    running: &mut RunningSandbox,
) -> Option<String> {
    let kills = count_oom_kills(host, &running.local);
    let new = kills
        .checked_sub(running.local.oom_kills)
        .filter(|n| *n > 0)?;
    running.local.oom_kills = kills;
    running.seen_limit_hits = count_limit_hits(host, &running.local).unwrap_or(0);
    if let Err(e) = sandbox.dir.save(&running.local) {
        tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note killed processes");
    }
    Some(Evidence::describe_oom_kills(new))
}
