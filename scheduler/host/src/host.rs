//! The daemon, and how requests find their sandbox. [`startup`] starts it.
//!
//! `sandboxes` holds every sandbox in the store; those that do not run here are dead. A sandbox
//! that runs here but is not in the store, or has another epoch there, is removed at the start: it
//! can never commit again.

pub mod startup;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tidepool_proto::api::*;
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_runtime::ProcessorShares;
use tidepool_store_client::Client;
use tidepool_store_node::Node;
use tokio::sync::mpsc::UnboundedSender;

use crate::cluster::Cluster;
use crate::cluster::tls::TlsListener;
use crate::config::Config;
use crate::context::HostContext;
use crate::error::{HostError, Result, chain};
use crate::sandbox::{Sandbox, TurnState};

/// How often the free disk space and the processors are shared anew.
const SHARE_INTERVAL: Duration = Duration::from_millis(250);
/// How long the shutdown waits for the turn of each sandbox.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(30);

/// The daemon of one host: its sandboxes and its cluster, on top of a [`HostContext`].
pub struct Host {
    context: Arc<HostContext>,
    /// A client with an operator's rights, if a store node runs here.
    pub(crate) operator: Option<Client>,
    /// None if this host is alone.
    pub(crate) cluster: Option<Cluster>,
    /// Set once the daemon has adopted the sandboxes that were running at its start.
    pub(crate) has_adopted: AtomicBool,
    /// Receives the sandboxes whose init has ended.
    pub(crate) deaths: UnboundedSender<SandboxId>,
    sandboxes: RwLock<BTreeMap<SandboxId, Arc<Sandbox>>>,
    warnings: Vec<String>,
    /// The listener for other hosts and users, until `main.rs` takes it.
    api: Mutex<Option<TlsListener>>,
    /// The embedded store, until the shutdown.
    node: tokio::sync::Mutex<Option<Node>>,
    started: Instant,
}

impl Deref for Host {
    type Target = Arc<HostContext>;

    fn deref(&self) -> &Arc<HostContext> {
        &self.context
    }
}

impl Host {
    /// Waits until the embedded store stops because a write failed. Nothing can be committed then.
    pub async fn store_failed(&self) -> HostError {
        // `shutdown` needs this lock; its caller drops this future first.
        match &*self.node.lock().await {
            Some(node) => HostError::new(ErrorKind::Unavailable, chain(&node.failed().await)),
            None => std::future::pending().await,
        }
    }

    /// Waits for turns that are being committed and closes the store. Sandboxes run on.
    pub async fn shutdown(&self) -> Result<()> {
        for sandbox in self.all() {
            // A command that still runs does not end with the daemon.
            let _ = tokio::time::timeout(SHUTDOWN_WAIT, sandbox.boundary_done()).await;
        }
        let node = self.node.lock().await.take();
        if let Some(node) = node {
            node.shutdown().await;
        }
        self.runtime.close();
        self.dumps.close();
        Ok(())
    }

    /// Opens a started sandbox to commands, and limits its disk to its share of the free space.
    pub(crate) async fn publish_running(&self, sandbox: &Sandbox, state: &TurnState) {
        sandbox.publish(state, SandboxState::Running);
        if let Err(e) = self.share_disk_space().await {
            tracing::debug!(error = %e, "cannot share the disk space yet");
        }
    }

    /// Shares the free disk space among the sandboxes.
    async fn share_disk_space(&self) -> Result<()> {
        let mut sandboxes = self.all();
        // A start needs room for the overlay's directories, also on a full disk.
        sandboxes.retain(|s| s.info().state != SandboxState::Starting);
        let disks: Vec<_> = sandboxes.iter().map(|s| s.dir.disk()).collect();
        let space = self.disk_space.clone();
        tokio::task::spawn_blocking(move || space.share(&disks)).await?
    }

    /// Lists all known sandboxes, oldest first.
    pub fn all(&self) -> Vec<Arc<Sandbox>> {
        let mut all: Vec<_> = self.sandboxes.read().values().cloned().collect();
        all.sort_by_key(|s| (s.record.created_ms, s.id));
        all
    }

    /// Returns the listener for other hosts and users, once.
    pub fn take_listener(&self) -> Option<TlsListener> {
        self.api.lock().take()
    }

    /// Adds a sandbox, unless its id is known already. Returns the sandbox that now has this id.
    pub(crate) fn insert_new(&self, sandbox: Arc<Sandbox>) -> Arc<Sandbox> {
        let mut all = self.sandboxes.write();
        all.entry(sandbox.id).or_insert(sandbox).clone()
    }

    pub(crate) fn find_by_id(&self, id: SandboxId) -> Option<Arc<Sandbox>> {
        self.sandboxes.read().get(&id).cloned()
    }

    /// Describes a sandbox, with the host that runs it.
    pub(crate) fn describe(&self, sandbox: &Sandbox) -> SandboxInfo {
        let info = sandbox.info();
        let runs_here = self.cluster.is_some() && info.state != SandboxState::Dead;
        SandboxInfo {
            host: runs_here.then(|| host_name(&self.config)),
            ..info
        }
    }

    pub(crate) fn insert(&self, sandbox: Arc<Sandbox>) {
        let mut all = self.sandboxes.write();
        all.insert(sandbox.id, sandbox);
    }

    pub(crate) fn unlist(&self, id: SandboxId) {
        self.sandboxes.write().remove(&id);
    }

    /// Finds a sandbox by its name, its id or a unique prefix of the id of at least 4 digits.
    pub fn find(&self, which: &str) -> Result<Arc<Sandbox>> {
        let all = self.sandboxes.read();
        if let Some(found) = all.values().find(|s| s.record.name == which) {
            return Ok(found.clone());
        }
        let prefixed: Vec<_> = all
            .values()
            .filter(|s| which.len() >= 4 && s.id.to_string().starts_with(which))
            .collect();
        match prefixed.as_slice() {
            [one] => Ok(Arc::clone(one)),
            [] => Err(HostError::not_found(format!(
                "there is no sandbox {which:?}; `tidepool sandbox list` shows those there are"
            ))),
            _ => Err(HostError::invalid(format!(
                "{which:?} begins the ids of several sandboxes"
            ))),
        }
    }

    /// Describes the daemon, its store and the programs it uses.
    pub async fn status(&self) -> Result<HostStatus> {
        let store = self.store.client.status().await?;
        // Report 0 if the count fails: the rest of the status matters most during an outage.
        let logical_bytes = self.count_logical_bytes().await.unwrap_or(0);
        let all = self.all();
        let running = all
            .iter()
            .filter(|s| s.info().state == SandboxState::Running)
            .count();
        let found = self.runtime.capabilities();
        Ok(HostStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            host: host_name(&self.config),
            uptime_s: self.started.elapsed().as_secs(),
            state_dir: self.state.root().display().to_string(),
            probe_set: self.inspector.probe_set().to_owned(),
            probe_fallbacks: self.inspector.fallbacks(),
            runc: Some(found.runc.clone()),
            criu: found.criu.clone().ok(),
            kernel: self.compat.kernel.clone(),
            warnings: self.warnings.clone(),
            store: StoreStatus {
                endpoint: match self.config.store.as_slice() {
                    [] => "embedded".into(),
                    addrs => addrs
                        .iter()
                        .map(ToString::to_string)
                        .collect::<Vec<_>>()
                        .join(", "),
                },
                chunks: store.chunks,
                chunk_bytes: store.chunk_bytes,
                logical_bytes,
                ready: store.ready,
                copies: self.cluster.as_ref().and_then(|c| *c.copies.lock()),
            },
            sandboxes_running: running as u64,
            sandboxes_total: all.len() as u64,
        })
    }

    /// Adds up the bytes that the live sandboxes of all hosts would need without deduplication.
    async fn count_logical_bytes(&self) -> Result<u64> {
        let images = self.images.list_images().await?;
        let image_bytes = |name: &str| {
            let image = images.iter().find(|image| image.name == name);
            image.map_or(0, |image| image.bytes)
        };
        let sandboxes = self.list_everywhere().await?;
        let running = sandboxes.iter().filter(|s| s.state != SandboxState::Dead);
        Ok(running
            .map(|s| image_bytes(&s.image) + s.checkpoint_bytes)
            .sum())
    }
}

/// Returns the name of this host: the one of the options, or the machine's.
fn host_name(config: &Config) -> String {
    config.host_name.clone().unwrap_or_else(|| {
        let uname = rustix::system::uname();
        uname.nodename().to_string_lossy().into_owned()
    })
}

/// Shares the free disk space anew until the daemon ends.
async fn keep_sharing_disk_space(host: Weak<Host>) {
    let mut has_warned = false;
    loop {
        tokio::time::sleep(SHARE_INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        if let Err(e) = host.share_disk_space().await
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(error = %e, "cannot share the disk space, sandboxes have only their own limits");
        }
    }
}

/// Shares the processors anew until the daemon ends. Needs a thread of its own.
fn keep_sharing_processors(host: &Weak<Host>, mut shares: ProcessorShares) {
    while host.strong_count() > 0 {
        if let Err(e) = shares.update() {
            tracing::debug!(error = %e, "cannot share the processors");
        }
        std::thread::sleep(SHARE_INTERVAL);
    }
}
