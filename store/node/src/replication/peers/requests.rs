//! Requests between nodes for bodies and versions: how a node answers one, and how it sends one.
//!
//! `inbox` answers, `transport` and `connections` send.

use bytes::Bytes;
use prost::Message as _;
use quinn::Connection;
use tidepool_proto::body::check;
use tidepool_proto::texts::read_node_version;
use tidepool_proto::wire::{
    ANSWER_BYTES, MAX_NAMES, join_bodies, join_names, split_bodies, split_names,
};
use tidepool_proto::{ChunkName, NodeId};
use tidepool_store_state_machine::keys;

use super::messages::{BodiesAnswer, BodiesRequest, PeerQuery, PeerRequest, VersionRequest};
use super::{Peers, stream};
use crate::replication::raft_log;
use crate::storage::bodies::LocalBodies;
use crate::storage::db::{Db, DbError};

/// Asks for the version at the other end of a connection. It is empty if the answer has none.
pub(super) async fn request_version(connection: &Connection) -> Result<String, String> {
    let query = Some(PeerQuery::Version(VersionRequest {}));
    let request = PeerRequest { query }.encode_to_vec();
    Ok(match stream::request(connection, request.into()).await? {
        Ok(version) => String::from_utf8_lossy(&version).into_owned(),
        Err(refusal) => read_node_version(&refusal).unwrap_or_default().to_owned(),
    })
}

/// Answers a request with as many bodies as fit.
pub(super) fn answer_bodies(
    db: &Db,
    local: &LocalBodies,
    request: &BodiesRequest,
) -> Result<BodiesAnswer, String> {
    let names = split_names(&request.names).map_err(|e| e.to_string())?;
    if names.len() > MAX_NAMES {
        return Err(format!(
            "{} names in a request, the limit is {MAX_NAMES}",
            names.len()
        ));
    }
    // Read the applied index before the rows. If it has reached `request.index`, a missing row
    // means that the chunk was swept, not that this node lags.
    let applied = raft_log::applied_index(db, request.group).map_err(|e| e.to_string())?;
    let knows_gone = applied.is_some_and(|a| a >= request.index);
    let (mut found, mut bodies, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    let (mut bytes, mut covered) = (0, 0);
    for name in &names {
        if bytes >= ANSWER_BYTES {
            break;
        }
        covered += 1;
        match local.store.get(name) {
            Ok(Some(body)) => {
                bytes += body.len();
                found.push(*name);
                bodies.push(body);
            }
            Ok(None) if knows_gone => {
                let row = db.get_state(request.group, &keys::chunk(name));
                if row.map_err(|e| e.to_string())?.is_none() {
                    gone.push(*name);
                }
            }
            // Not here yet. Another node may have it.
            Ok(None) => {}
            // The note lets a push or an upload replace it.
            Err(DbError::Corruption(_)) => local.damaged.add(*name),
            Err(e) => return Err(e.to_string()),
        }
    }
    let (lens, bodies) = join_bodies(bodies.iter());
    Ok(BodiesAnswer {
        names: join_names(&found),
        lens,
        bodies,
        gone: join_names(&gone),
        covered,
    })
}

/// A checked answer to a request for bodies.
pub(super) struct ReceivedBodies {
    pub(super) found: Vec<(ChunkName, Bytes)>,
    /// Chunks that garbage collection has deleted on the answering node.
    pub(super) gone: Vec<ChunkName>,
    /// The answer deals with this many of the requested names, counted from the first.
    pub(super) covered: usize,
}

/// Requests those of the bodies that a node has, in any group. The answer may end early.
pub(crate) async fn request_copies(
    peers: &Peers,
    source: NodeId,
    names: &[ChunkName],
) -> Result<Vec<(ChunkName, Bytes)>, String> {
    // No node has applied index `u64::MAX`, so the group does not matter.
    let answer = request_bodies(peers, source.0, 0, u64::MAX, names).await?;
    Ok(answer.found)
}

/// Requests bodies from a node once, and checks the answer. The node may report a chunk as gone
/// only if it has applied the log of `group` up to `index`.
pub(super) async fn request_bodies(
    peers: &Peers,
    source: u64,
    group: u32,
    index: u64,
    names: &[ChunkName],
) -> Result<ReceivedBodies, String> {
    let request = PeerRequest {
        query: Some(PeerQuery::Bodies(BodiesRequest {
            group,
            index,
            names: join_names(names),
        })),
    };
    let answer = peers.request(source, request.encode_to_vec().into()).await;
    let answer = BodiesAnswer::decode(answer.map_err(|e| e.to_string())?)
        .map_err(|e| format!("invalid answer: {e}"))?;
    let found = split_names(&answer.names).map_err(|e| e.to_string())?;
    let gone = split_names(&answer.gone).map_err(|e| e.to_string())?;
    let bodies = split_bodies(&answer.lens, answer.bodies).map_err(|e| e.to_string())?;
    let covered = answer.covered as usize;
    let is_requested = |n: &ChunkName| names.contains(n);
    if found.len() != bodies.len()
        || covered == 0
        || covered > names.len()
        || !found.iter().all(is_requested)
        || !gone.iter().all(is_requested)
    {
        return Err("the answer does not match the request".into());
    }
    for (name, body) in found.iter().zip(&bodies) {
        check(body).map_err(|e| format!("chunk {name} arrived damaged: {e}"))?;
    }
    Ok(ReceivedBodies {
        found: found.into_iter().zip(bodies).collect(),
        gone,
        covered,
    })
}
