//! Keeps this node a member of its cluster. `Node::start` spawns [`run`].
//!
//! A loop reads the list of nodes, reports this node's address, connects to the other members, and
//! tells each raft group which nodes should hold it. The leaders of the groups move the replicas.
//! The loop keeps no state that a restart would lose.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::GroupId;
use tidepool_proto::cluster::NodeState;
use tidepool_store_raft::{Order, Target};
use tidepool_store_state_machine::{ClusterState, Command, Layout, op, placement};

use crate::context::NodeContext;
use crate::membership::{cluster, removal};
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_millis(300);
/// Number of checks after which the groups get their targets again, even unchanged ones.
const REPEAT_TARGETS_AFTER: u32 = 20;

/// The description that this node gives of itself.
pub(crate) struct NodeProfile {
    pub(crate) addr: SocketAddr,
    pub(crate) zone: String,
    /// This node created the cluster.
    pub(crate) is_first: bool,
}

#[derive(Default)]
struct Progress {
    /// The list of nodes from which the last targets were computed.
    targeted: Option<ClusterState>,
    checks: u32,
}

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>, profile: NodeProfile) {
    let mut progress = Progress::default();
    loop {
        if let Err(e) = check_membership(&context, &profile, &mut progress).await {
            tracing::debug!(error = %e, "cannot check the membership");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn check_membership(
    context: &Arc<NodeContext>,
    profile: &NodeProfile,
    progress: &mut Progress,
) -> Result<(), RequestError> {
    let state = cluster::load_state(context)?;
    connect_members(context)?;
    let Some(state) = state else {
        if profile.is_first {
            create_cluster(context, profile).await?;
        }
        return Ok(());
    };
    match state.node(context.node_id) {
        // This node joined after the list was made.
        None => return Ok(()),
        Some(me) if me.state == NodeState::Removed => {
            removal::note_removal(context);
            return Ok(());
        }
        Some(me) => {
            let addr = profile.addr.to_string();
            if me.addr != addr || me.state == NodeState::Joining {
                let set = op::Op::SetNode(op::SetNode {
                    node: context.node_id.0,
                    addr,
                    state: NodeState::Active.code(),
                    // A draining node stays draining; only its address changes.
                    only_joining: true,
                });
                context.propose(GroupId::META, set).await?;
            }
        }
    }
    send_targets(context, state, progress);
    Ok(())
}

pub(super) fn connect_members(context: &NodeContext) -> Result<(), RequestError> {
    let mut others = cluster::list_others(context)?;
    if let Some(state) = cluster::load_state(context)? {
        // Each attempt would break this node's connection to the new owner of the address.
        others.retain(|(node, _)| !state.has_lost_address(*node));
    }
    context.moved_nodes.correct(&mut others);
    context.peers.set_nodes(&others);
    Ok(())
}

/// Tells each group its target members, after a change of the list and from time to time.
fn send_targets(context: &NodeContext, state: ClusterState, progress: &mut Progress) {
    progress.checks += 1;
    let is_due = progress.checks % REPEAT_TARGETS_AFTER == 1;
    if !is_due && progress.targeted.as_ref() == Some(&state) {
        return;
    }
    for (group, voters) in state.layout.iter().flat_map(Layout::list_founders) {
        let voters = voters.to_vec();
        context.driver.order(Order::Found { group, voters });
    }
    for (group, target) in (0..).map(GroupId).zip(placement::targets(&state)) {
        let placement::Target { voters, learners } = target;
        context.driver.order(Order::Target(Target {
            group,
            voters,
            learners,
        }));
    }
    progress.targeted = Some(state);
}

async fn create_cluster(
    context: &Arc<NodeContext>,
    profile: &NodeProfile,
) -> Result<(), RequestError> {
    let init = op::Op::InitCluster(op::InitCluster {
        shards: context.shard_map.shards(),
        node: context.node_id.0,
        addr: profile.addr.to_string(),
        zone: profile.zone.clone(),
    });
    context
        .propose_here(GroupId::META, Command::from(init))
        .await?;
    Ok(())
}
