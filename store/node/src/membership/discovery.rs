//! Finds nodes that have moved, by the names of `--peers` and in the lists of connected nodes. A
//! new address enters this node's own list only through a majority, and only from the leader.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::NodeId;
use tidepool_proto::wire::{ALPN, SERVER_NAME, request, response};
use tidepool_startup::address::{Address, resolve_all};
use tidepool_store_client::{ClientIdentity, tls_config, transport};
use tokio::task::JoinSet;

use crate::context::NodeContext;
use crate::membership::caller::{Caller, Role};
use crate::membership::cluster::list_others;
use crate::membership::member::connect_members;

const INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIME: Duration = Duration::from_secs(2);
/// The lifetime of a certificate for probes.
pub(super) const PROBING_LIFETIME: Duration = Duration::from_secs(3600);

/// Returns the nodes that answer at these addresses, as their certificates describe them.
pub(super) async fn probe_all(
    addrs: &[SocketAddr],
    own: &ClientIdentity,
) -> Vec<(SocketAddr, Caller)> {
    let probes = JoinSet::from_iter(addrs.iter().map(|addr| probe(*addr, own.clone())));
    probes.join_all().await.into_iter().flatten().collect()
}

async fn probe(addr: SocketAddr, own: ClientIdentity) -> Option<(SocketAddr, Caller)> {
    let local = match addr {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let (endpoint, tls) = (
        transport::open_dialer(local).ok()?,
        tls_config(&own, ALPN).ok()?,
    );
    let connecting = endpoint.connect_with(tls, addr, SERVER_NAME).ok()?;
    let connection = tokio::time::timeout(PROBE_TIME, connecting)
        .await
        .ok()?
        .ok()?;
    Some((addr, Caller::of(&connection).ok()?))
}

/// Returns the other addresses that one of the connected nodes lists for the missing ones.
async fn ask_neighbour(
    context: &NodeContext,
    missing: &[(NodeId, SocketAddr)],
) -> Option<Vec<SocketAddr>> {
    let connected = context.peers.connected();
    let neighbour = connected[(rand::random::<u32>() as usize).checked_rem(connected.len())?];
    let question = request::Op::Topology(request::TopologyRequest {});
    let answer = tokio::time::timeout(PROBE_TIME, context.client.call_node(neighbour, question));
    let response::Op::Topology(topology) = answer.await.ok()?.ok()? else {
        return None;
    };
    let find_other = |(node, listed): &(NodeId, SocketAddr)| {
        let known = topology.nodes.iter().find(|known| known.id == node.0)?;
        known.addr.parse().ok().filter(|addr| addr != listed)
    };
    Some(missing.iter().filter_map(find_other).collect())
}

/// Searches the nodes that are not connected, until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>, peers: Vec<Address>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut addrs = resolve_all(&peers).await;
        context.client.suggest_addresses(addrs.clone());
        let mut missing = list_others(&context).unwrap_or_default();
        missing.retain(|(node, _)| !context.peers.connected().contains(node));
        if missing.is_empty() {
            continue;
        }
        addrs.extend(ask_neighbour(&context, &missing).await.unwrap_or_default());
        if !addrs.is_empty()
            && let Ok(own) = context.pki.issue(Role::Operator, PROBING_LIFETIME)
        {
            for (addr, found) in probe_all(&addrs, &own).await {
                let wanted = missing.iter().find(|(node, _)| found.node() == Some(*node));
                let moved = wanted.map(|(node, listed)| (*node, (*listed, addr)));
                context.moved_nodes.0.lock().extend(moved);
            }
            // The loop of `member.rs` may be waiting for a majority.
            let _ = connect_members(&context);
        }
    }
}
