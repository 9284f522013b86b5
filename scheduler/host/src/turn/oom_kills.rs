//! Counts the processes that were killed for lack of memory, for turns and for deaths.

use tidepool_proto::turn::Evidence;

use crate::context::HostContext;
use crate::sandbox::record::{LocalRecord, name_instance};
use crate::sandbox::{RunningSandbox, Sandbox};

/// Counts all processes that the kernel killed in a sandbox for lack of memory. 0 if nothing is
/// left of the sandbox.
pub(crate) fn count_oom_kills(host: &HostContext, local: &LocalRecord) -> u64 {
    let name = name_instance(local.id, local.has_second_name).ok();
    name.map_or(0, |name| host.backends.count_oom_kills(&name))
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
    if let Err(e) = sandbox.dir.save(&running.local) {
        tracing::debug!(sandbox = %sandbox.record.name, error = %e, "cannot note killed processes");
    }
    Some(Evidence::describe_oom_kills(new))
}
