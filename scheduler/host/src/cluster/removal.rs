//! Removes a host for good. A lost one takes its store node with it. `fleet.rs` calls this.

use std::time::Duration;

use tidepool_proto::api::HostChange;
use tidepool_proto::cluster::{NodeInfo, NodeState};
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::{ErrorKind, HostId, NodeId};
use tidepool_store_client::Client;

use crate::error::{HostError, Result};

/// The groups that a dead node led need some seconds for their elections.
const LEADER_CHECKS: u32 = 10;
const LEADER_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Removes a host. A second call finishes an interrupted one.
pub(super) async fn remove_host(store: &Client, id: HostId) -> Result<HostChange> {
    let hosts = store.hosts().await?;
    let host = hosts.iter().find(|host| host.id == id.0[..]);
    let host = host.ok_or_else(|| HostError::not_found(format!("there is no host {id}")))?;
    let nodes = store.topology().await?.nodes;
    // The node at this address may belong to the machine that has replaced this one.
    let is_successor = |other: &HostRecord| {
        other.id != host.id && other.addr == host.addr && other.state != HostState::Removed.code()
    };
    let node = nodes.iter().find(|node| node.addr == host.addr);
    let node = node.filter(|_| !hosts.iter().any(is_successor));
    let mut change = HostChange::default();
    if let Some(node) = node {
        let has_lease = HostState::of(host.state).is_none_or(HostState::has_lease);
        if has_lease || store.is_responding(NodeId(node.id)).await {
            change.warnings.push(describe_living_node(node));
        } else {
            require_majorities(store, node).await?;
            change.removed_node = Some(NodeId(node.id));
        }
    }
    // The host goes first: the store refuses that if it has come back and runs sandboxes.
    store.change_host(id, HostState::Removed).await?;
    if let Some(node) = change.removed_node {
        match store.change_node(node, NodeState::Removed, true).await {
            Err(e) if e.kind() == ErrorKind::Denied => {
                change.removed_node = None;
                change.warnings.push(format!(
                    "its store node {node} stays in the cluster, since the asked host has none; \
                     run `tidepool node remove {node} --dead`"
                ));
            }
            removed => removed?,
        }
    }
    Ok(change)
}

fn describe_living_node(node: &NodeInfo) -> String {
    format!(
        "its store node {0} stays in the cluster; before the machine goes, run `tidepool node \
         drain {0}` and `tidepool node remove {0}`",
        node.id
    )
}

/// Fails if a group has no leader. The return of this node may be its only way to get one.
async fn require_majorities(store: &Client, node: &NodeInfo) -> Result<()> {
    for _ in 0..LEADER_CHECKS {
        if store.count_copies().await? > 0 {
            return Ok(());
        }
        tokio::time::sleep(LEADER_CHECK_PAUSE).await;
    }
    Err(HostError::conflict(format!(
        "a shard of the store has no majority, so node {} is not removed; start one of the silent \
         nodes, or see `tidepool-store refound --help`",
        node.id
    )))
}
