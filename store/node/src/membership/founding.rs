//! Founds or joins a cluster with nothing but a secret and the addresses of its first nodes.
//! `tidepool-store run --secret` calls this. See `docs/design/22-joining.md`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quinn::Endpoint;
use tidepool_basics::tasks;
use tidepool_startup::address::resolve_all;
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};

use crate::config::NodeConfig;
use crate::error::StoreError;
use crate::membership::discovery::{PROBING_LIFETIME, probe_all};
use crate::membership::identity::{Identity, JOIN_MARKER};
use crate::membership::join::join_cluster;
use crate::membership::pki::{Pki, Role};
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
        let mut addrs = resolve_all(&cfg.peers).await;
        let is_first = resolve_all(&cfg.peers[..1]).await == [own_addr];
        addrs.retain(|addr| *addr != own_addr);
        let found = probe_all(&addrs, &operator).await;
        let members = found.iter().filter(|(_, peer)| peer.node().is_some());
        let members = Vec::from_iter(members.map(|(addr, _)| *addr));
        let are_all_new = found.len() == addrs.len() && found.len() + 1 >= cfg.peers.len();
        let wait = if !members.is_empty() {
            match join_members(cfg, members, operator).await {
                Err(StoreError::Network(why)) => why,
                joined => break joined,
            }
        } else if is_first && are_all_new && is_new() {
            break pki.save_authority(data);
        } else {
            let (answering, all) = (found.len() + 1, cfg.peers.len());
            format!("{answering} of {all} peers answer; the first founds the cluster once all do")
        };
        if wait != last_wait {
            tracing::info!(reason = wait, "waiting for the cluster");
        }
        last_wait = wait;
        tokio::time::sleep(PAUSE).await;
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
