//! Lets a host leave the store that its first start created, if nothing was ever put into it.
//! `store_connection.rs` calls this before the host joins a cluster or uses a separate store.
//!
//! The package starts a host at once, so every new member of a cluster begins with such a store.

use std::net::SocketAddr;
use std::time::Duration;

use tidepool_proto::api::LAYER_PREFIX;
use tidepool_store_client::operator::retention::fetch_rules;
use tidepool_store_client::{Client, ClientConfig};
use tidepool_store_node::{Node, NodeConfig, Role};

use crate::clock::now_ms;
use crate::config::Config;
use crate::error::{Context, HostError, Result};
use crate::state::affiliation::{DOMAIN_FILE, STORE_FILE, check_store};
use crate::state::state_dir::StateDir;
use crate::teams::TEAM_ROWS;

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3600);

/// Returns whether the host has a store of its own without images, sandboxes, teams, retention
/// rules and other nodes.
/// `addr` is the address that the store's node has when it runs.
pub(super) async fn is_store_unused(
    state: &StateDir,
    options: &Config,
    addr: Option<SocketAddr>,
) -> Result<bool> {
    if !state.store().exists() {
        return Ok(false);
    }
    // The node listens on a free port, so that its own is free for the next start. It still
    // announces its own: it may turn out to have peers.
    let config = NodeConfig {
        advertise: addr,
        runs_upkeep: false,
        ..NodeConfig::embedded(state.store())
    };
    let node = Node::start(config).await;
    let node = node.map_err(|e| HostError::caused_by(e).context("opening this host's store"))?;
    let is_unused = is_alone_and_empty(state, options, &node).await;
    node.shutdown().await;
    is_unused
}

async fn is_alone_and_empty(state: &StateDir, options: &Config, node: &Node) -> Result<bool> {
    // An operator sees all domains.
    let operator = node.issue(Role::Operator, CERTIFICATE_LIFETIME);
    let operator = operator.map_err(HostError::caused_by)?;
    let client = Client::new(ClientConfig::new(vec![node.local_addr()], operator))?;
    let topology = client.topology().await?;
    // A host that lost its store also has an empty one, but its sandboxes belong to the lost one.
    check_store(state.root(), &topology.cluster)?;
    // A failed pull leaves layers, but no image.
    let is_layer = |(name, _): &(String, Vec<u8>)| name.starts_with(LAYER_PREFIX);
    Ok(topology.nodes.len() <= 1
        && client.images().await?.iter().all(is_layer)
        && client.sandboxes().await?.is_empty()
        // The option `retention` sets its rule again in the next store.
        && fetch_rules(&client).await?.rules.len() <= options.upkeep.retention.iter().len()
        && !has_teams(state, node).await?)
}

async fn has_teams(state: &StateDir, node: &Node) -> Result<bool> {
    let domain = std::fs::read_to_string(state.root().join(DOMAIN_FILE)).ok();
    let domain = domain.and_then(|name| name.parse().ok());
    let host = node.issue(Role::Host(domain.unwrap_or_default()), CERTIFICATE_LIFETIME);
    let host = host.map_err(HostError::caused_by)?;
    let client = Client::new(ClientConfig::new(vec![node.local_addr()], host))?;
    Ok(!client.read_rows(None, TEAM_ROWS, false).await?.is_empty())
}

/// Moves the host's own store into a new directory beside it, with the files that bind the host to
/// that store and with `more_files`.
pub(super) fn set_store_aside(state: &StateDir, more_files: &[&str]) -> Result<()> {
    let aside = state.root().join(format!("unused-store-{}", now_ms()));
    std::fs::create_dir(&aside).context(format!("making {}", aside.display()))?;
    let files = [STORE_FILE, DOMAIN_FILE].iter().chain(more_files);
    let paths = files.map(|name| state.root().join(name));
    for path in paths.chain([state.store()]).filter(|path| path.exists()) {
        let target = aside.join(path.file_name().unwrap_or_default());
        std::fs::rename(&path, target).context(format!("moving {}", path.display()))?;
    }
    tracing::info!(to = %aside.display(), "moved this host's unused store aside");
    Ok(())
}
