//! Keeps the copy of a node's data directory from running beside its original. `Node::start` calls
//! this before the node listens. See `docs/design/113-clones.md`.

use std::net::SocketAddr;
use std::time::Duration;

use tidepool_proto::{GroupId, NodeId};
use tidepool_startup::address::resolve_all;
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_state_machine::{ClusterState, keys};

use crate::config::NodeConfig;
use crate::error::StoreError;
use crate::membership::caller::Role;
use crate::membership::discovery::{PROBING_LIFETIME, probe_all};
use crate::membership::pki::Pki;
use crate::storage::db::Db;

/// A start waits only so long for the list of another node.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Fails if a list has another address for this node, and another process answers as this node.
pub(crate) async fn check_original_is_gone(
    cfg: &NodeConfig,
    node: NodeId,
    db: &Db,
    pki: &Pki,
) -> Result<(), StoreError> {
    let own = cfg.advertise.unwrap_or(cfg.listen);
    let Some((listed, others)) = read_addresses(db, node) else {
        return Ok(());
    };
    let identity = pki.issue(Role::Operator, PROBING_LIFETIME)?;
    // A copy that has started first has changed only the lists of the others.
    let newer = ask_for_address(others, node, &identity).await;
    let mut addrs = Vec::from_iter(
        newer
            .into_iter()
            .chain([listed])
            .filter(|addr| *addr != own),
    );
    if addrs.is_empty() {
        return Ok(());
    }
    addrs.extend(resolve_all(&cfg.peers).await);
    let found = probe_all(&addrs, &identity).await;
    match found.iter().find(|(_, peer)| peer.node() == Some(node)) {
        None => Ok(()),
        Some((addr, _)) => Err(StoreError::Config(format!(
            "{} is a copy of the directory of store node {node}, which runs at {addr}; delete the \
             copy and let this machine join as a new node, or stop the original first",
            cfg.data_dir.display()
        ))),
    }
}

async fn ask_for_address(
    others: Vec<SocketAddr>,
    node: NodeId,
    identity: &ClientIdentity,
) -> Option<SocketAddr> {
    let others = (!others.is_empty()).then_some(others)?;
    let client = Client::new(ClientConfig::new(others, identity.clone())).ok()?;
    let answer = tokio::time::timeout(ANSWER_TIME, client.topology()).await;
    let mut nodes = answer.ok()?.ok()?.nodes.into_iter();
    nodes.find(|known| known.id == node.0)?.addr.parse().ok()
}

/// Returns the listed addresses of this node and of the others. Leaves out a lone node on loopback,
/// which no other machine knows and whose port often changes.
fn read_addresses(db: &Db, node: NodeId) -> Option<(SocketAddr, Vec<SocketAddr>)> {
    let row = db.get_state(GroupId::META, &keys::cluster()).ok()??;
    let state = ClusterState::decode(&row).ok()?;
    let listed: SocketAddr = state.node(node)?.addr.parse().ok()?;
    let others = state
        .nodes
        .iter()
        .filter_map(|other| other.addr.parse().ok());
    let others = Vec::from_iter(others.filter(|addr| *addr != listed));
    (state.nodes.len() > 1 || !listed.ip().is_loopback()).then_some((listed, others))
}
