//! Looks for chunks in other shards and on other nodes, for the move of chunks and for requests
//! that arrive during it.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::wire::{ANSWER_BYTES, join_names};
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_state_machine::{Reply, op, placement};

use crate::context::NodeContext;
use crate::membership::cluster;
use crate::replication::peers::request_copies;
use crate::request_error::RequestError;

/// The time that one node has to send bodies.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the chunks that have no row in the group that `group_of` names for each.
pub(crate) async fn find_missing_chunks(
    context: &NodeContext,
    names: &[ChunkName],
    group_of: impl Fn(&ChunkName) -> GroupId,
) -> Result<Vec<ChunkName>, RequestError> {
    let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
    for name in names {
        by_group.entry(group_of(name)).or_default().push(*name);
    }
    let mut all_missing = Vec::new();
    for (group, asked) in by_group {
        let names = join_names(&asked);
        let find = op::Op::FindChunks(op::FindChunks { names });
        let Reply::Missing { names: missing, .. } = context.propose(group, find).await? else {
            return Err(RequestError::unexpected_answer(format!("group {group}")));
        };
        all_missing.extend(missing.iter().filter_map(|i| asked.get(*i as usize)));
    }
    Ok(all_missing)
}

/// Bodies from other nodes.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) found: HashMap<ChunkName, Bytes>,
    bytes: usize,
    /// The error of a node that should have the first body, if one did not answer.
    pub(crate) failure: Option<String>,
}

/// Fetches bodies from the nodes that have them. Once it has the first, it stops at about
/// [`ANSWER_BYTES`].
pub(crate) async fn fetch_copies(
    context: &NodeContext,
    names: &[ChunkName],
) -> Result<Copies, RequestError> {
    let mut copies = Copies::default();
    if names.is_empty() {
        return Ok(copies);
    }
    let (state, map) = (cluster::load_state(context)?, context.shard_map.get());
    let targets: Vec<_> = state.iter().flat_map(placement::targets).collect();
    let mut rest = names.to_vec();
    while let Some(first) = rest
        .first()
        .copied()
        .filter(|_| copies.bytes < ANSWER_BYTES)
    {
        let home = map.of_chunk(&first);
        let wanted = rest.extract_if(.., |name| map.of_chunk(name) == home);
        let wanted: Vec<ChunkName> = wanted.collect();
        let groups = map.left_by_chunk(&first).into_iter().chain([home]);
        let groups = groups.filter_map(|group| targets.get(group.0 as usize));
        let holders: Vec<NodeId> = groups.flat_map(|t| t.voters.iter().copied()).collect();
        let failure = copies.ask_nodes(context, &holders, wanted).await;
        if first == names[0] {
            copies.failure = failure;
        }
    }
    Ok(copies)
}

impl Copies {
    /// Asks the `holders`, then all other nodes: replicas may still be on their way to the holders.
    /// Returns the error of a holder that did not answer.
    async fn ask_nodes(
        &mut self,
        context: &NodeContext,
        holders: &[NodeId],
        mut wanted: Vec<ChunkName>,
    ) -> Option<String> {
        let mut others = context.peers.connected();
        others.retain(|node| !holders.contains(node));
        // The holders come again at the end, since a chunk may have reached them meanwhile.
        let nodes = [holders, &others, holders].concat();
        let (first, mut failure) = (wanted[0], None);
        for node in nodes {
            let answer = if node == context.node_id {
                Ok(read_own_copies(context, &wanted))
            } else {
                let request = request_copies(&context.peers, node, &wanted);
                let answer = tokio::time::timeout(ANSWER_TIMEOUT, request).await;
                answer.unwrap_or_else(|_| Err(format!("node {node} does not answer")))
            };
            match answer {
                Ok(bodies) => {
                    self.bytes += bodies.iter().map(|(_, body)| body.len()).sum::<usize>();
                    self.found.extend(bodies);
                }
                Err(why) if holders.contains(&node) => failure = Some(why),
                Err(_) => {}
            }
            wanted.retain(|name| !self.found.contains_key(name));
            if wanted.is_empty() || (self.bytes >= ANSWER_BYTES && wanted[0] != first) {
                break;
            }
        }
        failure
    }
}

/// Reads the first wanted body, if it has arrived on this node since its caller missed it.
fn read_own_copies(context: &NodeContext, wanted: &[ChunkName]) -> Vec<(ChunkName, Bytes)> {
    let read = |name: &ChunkName| Some((*name, context.bodies.store.get(name).ok()??));
    wanted.first().and_then(read).into_iter().collect()
}
