//! Probes the TCP links to other hosts, and finds detours around broken ones. Leases tell nothing
//! of these links: they travel by UDP. `daemon/startup.rs` starts [`monitor_links`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use rand::seq::{IteratorRandom, SliceRandom};
use tidepool_basics::tasks;
use tidepool_host_client::Detour;
use tidepool_proto::HostId;
use tidepool_proto::hosts::{Host as HostRecord, HostState};

use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;
use crate::membership::links::BrokenLink;
use crate::membership::peers::Peers;

/// The pause between two rounds of probes of suspects.
const PAUSE: Duration = Duration::from_secs(1);
/// Without a suspicion, a host probes one other in so many rounds, however large the fleet is.
const ROUNDS_PER_PROBE: u64 = 3;
/// The hosts that are tried for a detour in one round.
const DETOUR_TRIALS: usize = 2;

/// Another host with a lease.
struct Peer {
    id: HostId,
    name: String,
    addr: SocketAddr,
}

/// Runs as long as the daemon lives.
pub(crate) async fn monitor_links(host: Arc<Host>, membership: Arc<Membership>) {
    let (peers, mut unprobed) = (&membership.peers, Vec::new());
    for round in 1..u64::MAX {
        tokio::time::sleep(PAUSE).await;
        if round.is_multiple_of(ROUNDS_PER_PROBE) {
            if unprobed.is_empty() {
                unprobed = list_peers(&host, membership.id()).await.unwrap_or_default();
                unprobed.shuffle(&mut rand::rng());
            }
            if let Some(peer) = unprobed.pop() {
                tasks::spawn(probe_unsuspected(membership.clone(), peer.addr));
            }
        }
        let suspects = peers.links.take_suspects();
        if suspects.is_empty() {
            continue;
        }
        // Without the store, a broken link cannot be told from a lost host.
        let all = list_peers(&host, membership.id()).await.unwrap_or_default();
        let (suspects, others): (Vec<_>, Vec<_>) =
            (all.into_iter()).partition(|peer| suspects.contains(&peer.addr));
        let probes = suspects
            .iter()
            .map(|peer| examine_link(peers, peer, &others));
        let broken = join_all(probes).await.into_iter().flatten();
        peers.links.set_broken(broken.collect());
    }
}

async fn probe_unsuspected(membership: Arc<Membership>, addr: SocketAddr) {
    if !membership.peers.probe(addr, None).await {
        membership.peers.links.suspect(addr);
    }
}

async fn list_peers(host: &Host, own: HostId) -> Result<Vec<Peer>> {
    let read = |record: HostRecord| {
        if record.is_restarting() {
            return None;
        }
        let peer = Peer {
            id: HostId(record.id.as_ref().try_into().ok()?),
            addr: record.addr.parse().ok()?,
            name: record.name,
        };
        (peer.id != own && HostState::of(record.state)?.has_lease()).then_some(peer)
    };
    let records = host.store.client.hosts().await?;
    Ok(records.into_iter().filter_map(read).collect())
}

/// Probes the link to a host, and detours through some `others`. Returns `None` if the link works.
async fn examine_link(
    peers: &Peers,
    peer: &Peer,
    others: &[Peer],
) -> Option<(SocketAddr, BrokenLink)> {
    let known = peers.links.find_broken(peer.addr);
    let since = known.as_ref().map_or_else(Instant::now, |link| link.since);
    let build_detour = |third: &Peer| Detour {
        through: third.addr,
        to: peer.id,
    };
    let detours = match known.and_then(|link| link.detour) {
        Some(proven) => vec![proven],
        None => (others.iter().map(build_detour)).sample(&mut rand::rng(), DETOUR_TRIALS),
    };
    let trials = join_all(detours.iter().map(|d| peers.probe(peer.addr, Some(*d))));
    let (works, trials) = tokio::join!(peers.probe(peer.addr, None), trials);
    let link = BrokenLink {
        host: peer.name.clone(),
        since,
        detour: trials.iter().position(|works| *works).map(|i| detours[i]),
    };
    (!works).then_some((peer.addr, link))
}
