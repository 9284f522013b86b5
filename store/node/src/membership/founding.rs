//! Founds or joins a cluster with nothing but a secret and the addresses of its first nodes.
//! `tidepool-store run --secret` calls this. See `docs/design/22-joining.md`.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use quinn::Endpoint;
use tidepool_basics::tasks;
use tidepool_startup::address::{Address, is_local};
use tidepool_startup::service_manager::report_status;
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};

use crate::config::NodeConfig;
use crate::error::StoreError;
use crate::membership::caller::Role;
use crate::membership::discovery::{PROBING_LIFETIME, probe_all};
use crate::membership::identity::{Identity, JOIN_MARKER};
use crate::membership::join::join_cluster;
use crate::membership::pki::Pki;
use crate::membership::secret::StoreSecret;

const PAUSE: Duration = Duration::from_millis(500);
const TOKEN_LIFETIME: Duration = Duration::from_secs(120);

/// Prepares the data directory of a founder or of a new member, and waits as long as that takes.
/// It holds the node's port until its runtime ends.
pub async fn found_or_join(cfg: &NodeConfig, secret: &StoreSecret) -> Result<(), StoreError> {
    let (data, pki) = (&cfg.data_dir, &secret.0);
    if let Some(identity) = Identity::read(data)? {
        if Pki::read(data, identity.node)?.authority() == pki.authority() {
            return Ok(());
        }
        return Err(StoreError::Config(format!(
            "{} belongs to a cluster with another secret: give the one that has founded it",
            data.display()
        )));
    }
    // A node that has begun to join knows that a cluster exists.
    let is_new = || !data.join(JOIN_MARKER).exists();
    tasks::spawn(answer_probes(listen(cfg, pki)?, data.join(JOIN_MARKER)));
    let (own_addr, mut last_wait) = (cfg.advertise.unwrap_or(cfg.listen), String::new());
    loop {
        let operator = pki.issue(Role::Operator, PROBING_LIFETIME)?;
        let mut peers = Vec::new();
        for name in &cfg.peers {
            let addrs = name.resolve().await.unwrap_or_default();
            let spares = list_spare_addresses(&addrs, cfg.listen, own_addr);
            peers.push(Peer::judge(name, addrs, own_addr, &spares));
        }
        let addrs = BTreeSet::from_iter(peers.iter().flat_map(|peer| peer.others.clone()));
        let found = probe_all(&Vec::from_iter(addrs), &operator).await;
        let answering = Vec::from_iter(found.iter().map(|(addr, _)| *addr));
        let obstacle = find_obstacle(&peers, &answering);
        let members = found.iter().filter(|(_, peer)| peer.node().is_some());
        let members = Vec::from_iter(members.map(|(addr, _)| *addr));
        let wait = if !members.is_empty() {
            match join_members(cfg, members, operator).await {
                Err(StoreError::Network(why)) => why,
                joined => break joined,
            }
        } else if let Some(obstacle) = obstacle {
            obstacle
        } else if is_new() {
            break pki.save_authority(data);
        } else {
            "this node has begun to join a cluster, and no member answers".into()
        };
        if wait != last_wait {
            tracing::info!(reason = wait, "waiting for the cluster");
            report_status(&format!("waiting for the cluster: {wait}"));
        }
        last_wait = wait;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lists the addresses of one name that are this machine's and no other node's, such as that of
/// Docker's bridge.
fn list_spare_addresses(
    addrs: &[SocketAddr],
    listen: SocketAddr,
    own: SocketAddr,
) -> Vec<SocketAddr> {
    let is_spare = |addr: &SocketAddr| {
        // A node that listens on one address leaves the others to further nodes of its machine.
        let is_unused = || addrs.contains(&own) && UdpSocket::bind(addr).is_ok();
        addr.port() == listen.port()
            && is_local(addr.ip())
            && (listen.ip().is_unspecified() || is_unused())
    };
    addrs.iter().copied().filter(is_spare).collect()
}

/// One name in `--peers`.
struct Peer {
    name: String,
    is_this_node: bool,
    /// The addresses of the name that lead to other nodes.
    others: Vec<SocketAddr>,
}

impl Peer {
    /// Debian gives a machine's own name the address 127.0.1.1.
    fn judge(
        name: &Address,
        mut addrs: Vec<SocketAddr>,
        own: SocketAddr,
        spares: &[SocketAddr],
    ) -> Self {
        let is_own = |addr: &SocketAddr| {
            let is_alias = addr.ip().is_loopback() && !own.ip().is_loopback();
            *addr == own || spares.contains(addr) || (is_alias && addr.port() == own.port())
        };
        let is_this_node = addrs.iter().any(is_own);
        addrs.retain(|addr| !is_own(addr));
        Self {
            name: name.to_string(),
            is_this_node,
            others: addrs,
        }
    }
}

/// Returns why this node may not found the cluster, if no address in `answering` is a member's.
fn find_obstacle(peers: &[Peer], answering: &[SocketAddr]) -> Option<String> {
    let is_missing = |peer: &&Peer| {
        let has_address = peer.is_this_node || !peer.others.is_empty();
        !has_address || peer.others.iter().any(|addr| !answering.contains(addr))
    };
    let describe = |peer: &Peer| match peer.others.iter().find(|addr| !answering.contains(addr)) {
        Some(silent) if peer.is_this_node || peer.others.len() > 1 => {
            format!("{} at {silent}", peer.name)
        }
        _ => peer.name.clone(),
    };
    let missing = Vec::from_iter(peers.iter().filter(is_missing).map(describe));
    let first = peers.first()?;
    if !missing.is_empty() {
        let (missing, first) = (missing.join(", "), &first.name);
        Some(format!(
            "no answer from {missing}; {first} founds the cluster once all peers answer"
        ))
    } else if answering.len() + 1 < peers.len() {
        Some("several peers have the same address".into())
    } else if !first.is_this_node || !first.others.is_empty() {
        Some(format!("all peers answer, and {} founds it", first.name))
    } else {
        None
    }
}

fn listen(cfg: &NodeConfig, pki: &Pki) -> Result<Endpoint, StoreError> {
    let endpoint = Endpoint::server(pki.server_config(false)?, cfg.listen);
    endpoint.map_err(|e| StoreError::Network(format!("{}: {e}", cfg.listen)))
}

/// Shows a certificate without a node id, which says that this node knows of no cluster.
async fn answer_probes(endpoint: Endpoint, join_marker: PathBuf) {
    while let Some(incoming) = endpoint.accept().await {
        if join_marker.exists() {
            incoming.refuse();
            continue;
        }
        tasks::spawn(async move {
            let _connection = incoming.await;
            tokio::time::sleep(PAUSE).await;
        });
    }
}

async fn join_members(
    cfg: &NodeConfig,
    members: Vec<SocketAddr>,
    operator: ClientIdentity,
) -> Result<(), StoreError> {
    let ask = async {
        let client = Client::connect(ClientConfig::new(members, operator)).await?;
        client.issue_token(TOKEN_LIFETIME, 1).await
    };
    let token = ask.await.map_err(|e| StoreError::Network(e.to_string()))?;
    let joined = join_cluster(
        &cfg.data_dir,
        &token,
        cfg.advertise.unwrap_or(cfg.listen),
        &cfg.zone,
    )
    .await;
    if joined.is_err() {
        // Each attempt leaves an unused token with the cluster.
        tokio::time::sleep(TOKEN_LIFETIME / 20).await;
    }
    joined.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each part of `names` has the last numbers of one name's addresses. This node is number 1,
    /// 9 is a spare address of its machine, and 0 stands for loopback.
    fn find(names: &[&[u8]], answering: &[u8]) -> Option<String> {
        let locate = |n: &u8| match n {
            0 => SocketAddr::from(([127, 0, 1, 1], 7480)),
            n => SocketAddr::from(([10, 0, 0, *n], 7480)),
        };
        let judge = |(index, addrs): (usize, &&[u8])| {
            let name = format!("store-{}:7480", index + 1).parse().unwrap();
            Peer::judge(
                &name,
                addrs.iter().map(locate).collect(),
                locate(&1),
                &[locate(&9)],
            )
        };
        let peers = Vec::from_iter(names.iter().enumerate().map(judge));
        find_obstacle(&peers, &Vec::from_iter(answering.iter().map(locate)))
    }

    #[test]
    fn first_peer_founds_whichever_own_addresses_its_name_has() {
        for own in [&[1][..], &[0], &[0, 1], &[9, 1]] {
            assert_eq!(find(&[own, &[2], &[3]], &[2, 3]), None);
            assert!(find(&[&[2], own, &[3]], &[2, 3]).is_some());
        }
    }

    #[test]
    fn founding_waits_for_each_name_and_tells_which() {
        let silent = find(&[&[1], &[2], &[3]], &[2]).unwrap();
        assert!(
            silent.starts_with("no answer from store-3:7480;"),
            "{silent}"
        );
        assert_eq!(find(&[&[1], &[2], &[]], &[2]), Some(silent));
        let half = find(&[&[1], &[2, 4], &[3]], &[2, 3]).unwrap();
        assert!(half.contains("store-2:7480 at 10.0.0.4:7480;"), "{half}");
        assert!(find(&[&[1], &[2], &[2]], &[2]).is_some());
        assert!(find(&[&[1, 2], &[2], &[3]], &[2, 3]).is_some());
    }
}
