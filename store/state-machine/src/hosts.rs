//! Records of hosts and assignments in the meta group.
//!
//! The handlers write them. A store node also reads them, for its host API and its supervisor.

use prost::Message;
use tidepool_proto::hosts::{Assignment, Host, HostState};
use tidepool_proto::{HostId, SandboxId};

use crate::domain_scope::{DomainScope, read_domain};
use crate::keys;
use crate::kv::{KvRead, ReadError, Write};
use crate::records::{decode_number, encode_number};

/// Stands for "no host" in the list of sandboxes by host.
pub const NO_HOST: HostId = HostId([0; 16]);

fn decode<M: Message + Default>(bytes: &[u8], of: &str) -> Result<M, ReadError> {
    M::decode(bytes).map_err(|e| ReadError(format!("the record of {of} is damaged: {e}")))
}

/// Loads the record of a host.
pub fn load_host(state: &dyn KvRead, id: HostId) -> Result<Option<Host>, ReadError> {
    let row = state.get(&keys::host(&id))?;
    row.map(|bytes| decode_host(&bytes)).transpose()
}

/// Loads the record of a host if its domain is in `scope`.
pub fn load_host_within(
    state: &dyn KvRead,
    id: HostId,
    scope: &DomainScope,
) -> Result<Option<Host>, ReadError> {
    match load_host(state, id)? {
        Some(host) if scope.includes(&read_domain(&host.domain)?) => Ok(Some(host)),
        _ => Ok(None),
    }
}

/// Decodes the record of a host.
pub fn decode_host(bytes: &[u8]) -> Result<Host, ReadError> {
    decode(bytes, "a host")
}

/// Loads the assignment of a sandbox.
pub fn load_assignment(
    state: &dyn KvRead,
    sandbox: SandboxId,
) -> Result<Option<Assignment>, ReadError> {
    let row = state.get(&keys::assignment(&sandbox))?;
    row.map(|bytes| decode(&bytes, "an assignment")).transpose()
}

/// Loads the assignment of a sandbox if its domain is in `scope`.
pub fn load_assignment_within(
    state: &dyn KvRead,
    sandbox: SandboxId,
    scope: &DomainScope,
) -> Result<Option<Assignment>, ReadError> {
    match load_assignment(state, sandbox)? {
        Some(found) if scope.includes(&read_domain(&found.domain)?) => Ok(Some(found)),
        _ => Ok(None),
    }
}

/// Returns the version number of a host's list of assignments.
pub fn load_list_number(state: &dyn KvRead, host: HostId) -> Result<u64, ReadError> {
    let row = state.get(&keys::host_list(&host))?;
    // Versions start at 1, because a host that has seen no list sends 0.
    row.map_or(Ok(1), |bytes| decode_number(&bytes))
}

/// Returns the state of a host. A host without a record, or with an unknown state, counts as
/// active: it may run sandboxes.
pub fn host_state(host: Option<&Host>) -> HostState {
    let state = host.and_then(|host| HostState::of(host.state));
    state.unwrap_or(HostState::Active)
}

pub(crate) fn save_host(id: HostId, host: &Host) -> Write {
    Write::Put {
        key: keys::host(&id),
        value: host.encode_to_vec(),
    }
}

/// Lists the hosts that an assignment concerns: its holder and the leaving one. [`NO_HOST`] stands
/// for the missing holder of a wanted sandbox.
fn hosts_of(assignment: Option<&Assignment>) -> Vec<HostId> {
    let Some(assignment) = assignment else {
        return Vec::new();
    };
    let missing = assignment.wanted.then_some(NO_HOST);
    let holder = read_id(&assignment.holder).or(missing);
    holder
        .into_iter()
        .chain(read_id(&assignment.leaving))
        .collect()
}

/// Reads a host id. Returns `None` for any length but 16; an empty field means no host.
pub fn read_id(bytes: &[u8]) -> Option<HostId> {
    bytes.try_into().ok().map(HostId)
}

/// Replaces the assignment of a sandbox, and changes the lists of the hosts that it concerns.
pub(crate) fn save_assignment(
    state: &dyn KvRead,
    sandbox: SandboxId,
    old: Option<&Assignment>,
    new: Option<&Assignment>,
) -> Result<Vec<Write>, ReadError> {
    let key = keys::assignment(&sandbox);
    let mut writes = vec![match new {
        Some(new) => Write::Put {
            key,
            value: new.encode_to_vec(),
        },
        None => Write::Delete { key },
    }];
    let (before, after) = (hosts_of(old), hosts_of(new));
    let mut hosts = [before.clone(), after.clone()].concat();
    hosts.sort_unstable();
    hosts.dedup();
    for host in hosts {
        let key = keys::host_sandbox(&host, &sandbox);
        match (before.contains(&host), after.contains(&host)) {
            (_, true) => writes.push(Write::Put {
                key,
                value: Vec::new(),
            }),
            _ => writes.push(Write::Delete { key }),
        }
        writes.push(Write::Put {
            key: keys::host_list(&host),
            value: encode_number(load_list_number(state, host)? + 1),
        });
    }
    Ok(writes)
}
