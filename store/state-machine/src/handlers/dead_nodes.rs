//! The steps in which the store replaces a dead node. [`crate::mending`] decides on them.
//!
//! Each command names the record on which it was decided. So a late or repeated command changes
//! nothing, and neither does one that an operator or a returning node has overtaken.

use tidepool_proto::cluster::NodeState;
use tidepool_proto::{ErrorKind, NodeId};

use super::nodes::{load_cluster, save_cluster};
use super::{HandlerResult, refuse};
use crate::cluster::{ClusterState, Death};
use crate::command::op;
use crate::kv::KvRead;
use crate::placement;
use crate::refusal::Refusal;
use crate::reply::Reply;

fn load_unchanged(state: &dyn KvRead, c: &op::DeadNode) -> Result<ClusterState, Refusal> {
    let cluster = load_cluster(state)?;
    let is_member = cluster.members().any(|node| node.id.0 == c.node);
    if !is_member || cluster.encode_without_tokens() != c.record {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the list of nodes has changed since the decision on node {}",
                c.node
            ),
        );
    }
    Ok(cluster)
}

pub(crate) fn declare_dead(state: &dyn KvRead, c: &op::DeadNode) -> HandlerResult {
    let mut cluster = load_unchanged(state, c)?;
    cluster
        .dead
        .entry(NodeId(c.node))
        .or_insert(Death::Declared);
    save_cluster(Reply::Done, &cluster)
}

pub(crate) fn drain_dead(state: &dyn KvRead, c: &op::DeadNode) -> HandlerResult {
    let mut cluster = load_unchanged(state, c)?;
    cluster.dead.insert(NodeId(c.node), Death::Drained);
    placement::change_state(&mut cluster, NodeId(c.node), NodeState::Draining);
    save_cluster(Reply::Done, &cluster)
}

pub(crate) fn remove_dead(state: &dyn KvRead, c: &op::DeadNode) -> HandlerResult {
    let mut cluster = load_unchanged(state, c)?;
    cluster.dead.remove(&NodeId(c.node));
    placement::change_state(&mut cluster, NodeId(c.node), NodeState::Removed);
    save_cluster(Reply::Done, &cluster)
}
