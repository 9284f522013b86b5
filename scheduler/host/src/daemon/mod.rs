//! The daemon as a whole: its start, its status and its end. `main.rs` owns the [`Daemon`].

pub mod architecture;
mod chores;
mod expiry;
pub(crate) mod health;
mod idle_sandboxes;
mod images;
mod imported_key;
mod lost_time;
mod own_conditions;
mod pressure;
mod renewal;
mod spot;
pub mod startup;
pub mod stop;
mod store_connection;
mod succession;
#[cfg(test)]
mod tests;
mod unused_store;
mod upgrade;
mod upkeep;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tidepool_proto::ErrorKind;
use tidepool_proto::api::health::Condition;
use tidepool_proto::api::*;
use tidepool_store_client::Client;
use tidepool_store_node::Node;
use tidepool_thread_safe::ThreadSafe;

use self::health::HealthMonitor;
use self::stop::Stop;
use crate::backup::Backups;
use crate::builds::end_commands;
use crate::cluster::fleet::Fleet;
use crate::error::{HostError, Result, chain};
use crate::host::Host;
use crate::host::listing::{count_logical_bytes, list_held_everywhere};
use crate::kubernetes::KubernetesNode;
use crate::operations::call_gaps::finish_calls_before_restart;
use crate::operations::reboot;

/// How long the shutdown waits for the turns of all sandboxes together.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(30);

/// A running [`Host`], with the store node that lives in the same process.
#[derive(ThreadSafe)]
pub struct Daemon {
    pub host: Arc<Host>,
    pub(crate) backups: Arc<Backups>,
    /// The embedded store node, until the shutdown. None if the store runs elsewhere.
    node: tokio::sync::Mutex<Option<Node>>,
    /// A client with an operator's rights, if a store node runs here or the host has the secret.
    operator: Option<Client>,
    pub(crate) health: Arc<HealthMonitor>,
    /// The certificate of the cluster's authority, as PEM.
    pub(crate) authority: String,
    kubernetes: Option<Arc<KubernetesNode>>,
    started: Instant,
}

impl Daemon {
    /// Waits until the embedded store stops because a write failed. Nothing can be committed then.
    pub async fn wait_for_store_failure(&self) -> HostError {
        // `shutdown` needs this lock; its caller drops this future first.
        match &*self.node.lock().await {
            Some(node) => HostError::new(ErrorKind::Unavailable, chain(&node.failed().await)),
            None => std::future::pending().await,
        }
    }

    /// Waits for turns that are being committed and closes the store.
    pub async fn shutdown(&self, stop: Stop) {
        self.host.ready.close();
        let is_leaving = match &self.kubernetes {
            Some(node) => node.is_leaving().await,
            None => false,
        };
        if stop == Stop::Machine || is_leaving {
            reboot::end_all_sandboxes(&self.host).await;
            let _ = tokio::time::timeout(SHUTDOWN_WAIT, self.host.ready.close().wait()).await;
            self.host.disks.replaced.discard_all();
        } else {
            finish_calls_before_restart(&self.host).await;
            succession::announce_restart(&self.host).await;
        }
        let deadline = tokio::time::Instant::now() + SHUTDOWN_WAIT;
        for sandbox in self.host.sandboxes.list() {
            // A command that still runs does not end with the daemon.
            let _ = tokio::time::timeout_at(deadline, sandbox.boundary_done()).await;
        }
        let _ = tokio::time::timeout_at(deadline, self.host.ready.close().wait()).await;
        end_commands(&self.host).await;
        self.host.events.flush().await;
        let node = self.node.lock().await.take();
        if let Some(node) = node {
            node.shutdown().await;
        }
        self.host.backends.close().await;
        self.host.has_ended.store(true, Ordering::Relaxed);
    }

    /// Returns the hosts of the cluster, for an operator's request. Fails if this host is alone.
    pub(crate) fn fleet(&self) -> Result<Fleet<'_>> {
        let host = &self.host;
        Ok(Fleet {
            host,
            membership: host.require_membership()?,
            operator: self.operator.as_ref().unwrap_or(&host.store.client),
        })
    }

    /// Returns the client with an operator's rights. Fails if no store node runs here.
    pub(crate) fn require_operator(&self) -> Result<&Client> {
        self.operator.as_ref().ok_or_else(|| {
            let text = "this host has no store node, and so no operator's rights; ask a host that \
                        has one, or give `tidepool` an operator's certificate with --identity DIR";
            HostError::new(ErrorKind::Denied, text)
        })
    }

    /// Describes the daemon, its store and the programs it uses.
    pub(crate) async fn read_status(&self) -> Result<HostStatus> {
        let host = &self.host;
        let (store, check) = tokio::join!(self.read_store_status(), self.health.check(true));
        let (mut store, conditions) = (store?, check.conditions);
        store.upkeep = check.upkeep;
        let counted = match store.ready {
            true => host.sandboxes.count_all().await.ok(),
            false => None,
        };
        let living = host.sandboxes.list_living();
        let running = living.iter().filter(|s| s.state() == SandboxState::Running);
        let mut status = HostStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            host: host.config.choose_host_name(),
            uptime_s: self.started.elapsed().as_secs(),
            state_dir: host.state.root().display().to_string(),
            kernel: host.compat.kernel.clone(),
            warnings: conditions.iter().map(Condition::to_sentence).collect(),
            conditions,
            store,
            sandboxes_running: running.count() as u64,
            sandboxes_total: counted.unwrap_or_else(|| host.sandboxes.count_known()),
            memory: Some(host.describe_memory()),
            ..HostStatus::default()
        };
        host.backends.complete_status(&mut status);
        Ok(status)
    }

    async fn read_store_status(&self) -> Result<StoreStatus> {
        let host = &self.host;
        let store = host.store.client.status().await?;
        let addrs: Vec<_> = host.config.store.iter().map(|a| a.to_string()).collect();
        Ok(StoreStatus {
            endpoint: match addrs.as_slice() {
                [] => "embedded".into(),
                addrs => addrs.join(", "),
            },
            chunks: store.chunks,
            chunk_bytes: store.chunk_bytes,
            // Report 0 if the count fails: the rest of the status matters most during an outage.
            logical_bytes: match store.ready {
                true => self.count_logical_bytes().await.unwrap_or(0),
                false => 0,
            },
            ready: store.ready,
            upkeep: None,
            copies: host.membership.as_ref().and_then(|m| *m.copies.lock()),
        })
    }

    /// Adds up the bytes that the live sandboxes of all hosts would need without deduplication.
    async fn count_logical_bytes(&self) -> Result<u64> {
        let mut living = list_held_everywhere(&self.host, None).await?;
        living.retain(|sandbox| sandbox.state != SandboxState::Dead);
        count_logical_bytes(&self.host, &living).await
    }
}
