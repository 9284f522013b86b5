//! Finds out that this node was removed while it was away, and says what to do.
//!
//! The other nodes refuse a removed node, so its own list never shows the removal. It therefore
//! asks them with an operator's certificate. `Node::start` spawns [`run`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tidepool_proto::NodeId;
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::cluster::{FeaturesRequest, Topology};
use tidepool_proto::wire::{request, response};
use tidepool_startup::address::{Address, resolve_all};
use tidepool_store_client::{Client, ClientConfig};

use crate::context::NodeContext;
use crate::membership::caller::Role;
use crate::membership::cluster::list_others;

const INTERVAL: Duration = Duration::from_secs(3);
const QUESTION_TIME: Duration = Duration::from_secs(10);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3600);
const REMEDY: &str = "to use this machine again, stop its service, delete its data directory (on \
                      a host, the state directory), and let it join as a new node";

/// Runs until this node knows of its removal, or the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>, peers: Vec<Address>) {
    while !context.is_removed.load(Relaxed) {
        tokio::time::sleep(INTERVAL).await;
        let others = list_others(&context).unwrap_or_default();
        // A removed node may still be connected to another removed node.
        if context.peers.connected().len() * 2 > others.len() || others.is_empty() {
            continue;
        }
        let mut addrs = resolve_all(&peers).await;
        addrs.extend(others.iter().map(|(_, addr)| *addr));
        let first = rand::random::<u32>() as usize % addrs.len();
        addrs.rotate_left(first);
        let answer = tokio::time::timeout(QUESTION_TIME, ask_whether_removed(&context, addrs));
        if answer.await == Ok(Some(true)) {
            note_removal(&context);
        }
    }
}

/// Asks the first node that answers. Returns `None` if no node does.
async fn ask_whether_removed(context: &NodeContext, addrs: Vec<SocketAddr>) -> Option<bool> {
    let operator = context.pki.issue(Role::Operator, CERTIFICATE_LIFETIME);
    let client = Client::new(ClientConfig::new(addrs, operator.ok()?)).ok()?;
    let own = context.node_id.0;
    let lacks_own = |view: &Topology| view.nodes.iter().all(|node| node.id != own);
    let view = client.topology().await.ok()?;
    if view.cluster != context.cluster_id || !lacks_own(&view) {
        return Some(false);
    }
    // A list may also be older than this node. So ask for its age, and then for the list again.
    let ask = |op| client.call_node(NodeId(view.node), op);
    let features = ask(request::Op::Features(FeaturesRequest {})).await.ok()?;
    let later = ask(request::Op::Topology(request::TopologyRequest {}));
    match (features, later.await.ok()?) {
        (response::Op::Features(features), response::Op::Topology(later)) => {
            Some(features.next_node > own && lacks_own(&later))
        }
        _ => None,
    }
}

/// Logs the removal once. From then on, this node leaves itself out of its topology.
pub(super) fn note_removal(context: &NodeContext) {
    if !context.is_removed.swap(true, Relaxed) {
        let node = context.node_id.0;
        tracing::error!(node, "node was removed from its cluster; {REMEDY}");
    }
}

/// Returns a condition if this node knows of its removal.
pub(crate) fn describe_removal(context: &NodeContext) -> Option<Condition> {
    let subject = format!("store node {}", context.node_id);
    let message = format!("{subject} was removed from its cluster");
    let is_removed = context.is_removed.load(Relaxed);
    is_removed.then(|| ConditionKind::UpkeepFailing.raise(subject, message, REMEDY))
}
