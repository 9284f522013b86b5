//! Lists hosts and their assignments from this node's replica of the meta group.
//!
//! The API and the supervisor call these readers. They block, so they run on a blocking thread.

use tidepool_proto::hosts::{Assignment, Host};
use tidepool_proto::{GroupId, HostId, SandboxId};
use tidepool_store_state_machine::hosts::{decode_host, load_assignment};
use tidepool_store_state_machine::keys::{self, Table};

use crate::context::NodeContext;
use crate::request_error::RequestError;

/// Lists the assignments that name a host as the holder, or as the host that the sandbox leaves.
pub(crate) fn list_assignments(
    context: &NodeContext,
    host: HostId,
) -> Result<Vec<Assignment>, RequestError> {
    let prefix = keys::of_host(&host);
    let mut sandboxes = Vec::new();
    context
        .db
        .scan_state(GroupId::META, &prefix, &prefix, |key, _| {
            sandboxes.extend(key.last_chunk::<16>().copied().map(SandboxId));
            true
        })?;
    let load = |id| load_assignment(&context.meta(), id).map_err(RequestError::from);
    sandboxes
        .into_iter()
        .filter_map(|id| load(id).transpose())
        .collect()
}

/// Lists up to `limit` sandboxes of a host's list, from `first` on and then from its start.
pub(crate) fn list_some_sandboxes(
    context: &NodeContext,
    host: HostId,
    first: SandboxId,
    limit: usize,
) -> Result<Vec<SandboxId>, RequestError> {
    let (prefix, mut sandboxes) = (keys::of_host(&host), Vec::new());
    for from in [keys::host_sandbox(&host, &first), prefix.clone()] {
        let collect = |key: &[u8], _| {
            let id = key.last_chunk::<16>().copied().map(SandboxId);
            let goes_on = sandboxes.len() < limit && id != sandboxes.first().copied();
            sandboxes.extend(id.filter(|_| goes_on));
            goes_on
        };
        (context.db).scan_state(GroupId::META, &prefix, &from, collect)?;
    }
    Ok(sandboxes)
}

/// Reads the records of all hosts.
pub(crate) fn load_hosts(context: &NodeContext) -> Result<Vec<Host>, RequestError> {
    let prefix = keys::table(Table::Host);
    let mut hosts = Vec::new();
    let mut damaged = 0;
    context
        .db
        .scan_state(GroupId::META, &prefix, &prefix, |_, value| {
            let host = value
                .map_err(RequestError::from)
                .and_then(|bytes| Ok(decode_host(&bytes)?));
            hosts.extend(context.skip_damaged(host, &mut damaged));
            true
        })?;
    Ok(hosts)
}

/// Counts the sandboxes that a host holds or leaves.
pub(crate) fn count_sandboxes(context: &NodeContext, host: HostId) -> Result<usize, RequestError> {
    let prefix = keys::of_host(&host);
    let mut count = 0;
    context
        .db
        .scan_state(GroupId::META, &prefix, &prefix, |_, _| {
            count += 1;
            true
        })?;
    Ok(count)
}
