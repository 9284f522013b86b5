//! [`Client`]: one method for each request of the store.

pub(crate) mod backups;
mod certificates;
pub(crate) mod cluster;
mod copies;
mod download;
mod events;
mod hosts;
mod images;
pub(crate) mod lookups;
mod requests;
mod retention;
mod rows;
mod sandboxes;
mod scrub;
mod sessions;
mod turns;
mod upkeep;
mod upload;

use std::net::SocketAddr;
use std::sync::Arc;

use tidepool_thread_safe::ThreadSafe;
use tokio::time::Instant;

use crate::config::ClientConfig;
use crate::error::ClientError;
use crate::routing::Router;
use crate::routing::own_node::OwnNode;

/// A client of a store. Clones share its connections.
#[derive(Clone, ThreadSafe)]
pub struct Client {
    router: Arc<Router>,
    sessions: Arc<sessions::OpenSessions>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("addrs", &self.router.config.addrs)
            .finish()
    }
}

impl Client {
    /// Creates a client that connects with its first call. Needs a tokio runtime.
    pub fn new(cfg: ClientConfig) -> Result<Client, ClientError> {
        Ok(Client {
            router: Arc::new(Router::new(cfg)?),
            sessions: Arc::default(),
        })
    }

    /// Replaces the further addresses at which it looks for nodes, after a new lookup of names.
    pub fn suggest_addresses(&self, addrs: Vec<SocketAddr>) {
        self.router.suggest_addresses(addrs);
    }

    /// Lets puts reach a node in this process directly. Only the first call counts.
    pub fn set_own_node(&self, node: Arc<dyn OwnNode>) {
        let _ = self.router.own_node.set(node);
    }

    /// Connects to one node and learns the cluster from it. A wrong address or certificate, or a
    /// store that is too old, fails here and not in a later call. Needs a tokio runtime.
    pub async fn connect(cfg: ClientConfig) -> Result<Client, ClientError> {
        let client = Client::new(cfg)?;
        client.check_release().await?;
        let deadline = Instant::now() + client.router.config.deadline;
        client.router.refresh_map(deadline).await;
        Ok(client)
    }
}
