//! The connections to all other nodes.
//!
//! `membership::member` sets the nodes to dial, and the server hands over incoming connections.
//! *Control messages* are raft messages; *pushes* are bodies sent before a follower asks for them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, Endpoint};
use tidepool_basics::tasks;
use tidepool_proto::{ChunkName, NodeId};
use tidepool_store_client::transport;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::requests::request_version;
use super::stream::{self, Inbox};
use super::{dial, push};

/// Limit of the control messages that wait for one peer, in bytes.
const MAX_WAITING_BYTES: u64 = 32 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LONGEST_RETRY: Duration = Duration::from_secs(2);

/// The error of a request to a peer.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("node {0} is not connected")]
    NotConnected(NodeId),
    #[error("node {0}: {1}")]
    Failed(NodeId, String),
    #[error("node {0} refused: {1}")]
    Refused(NodeId, String),
}

/// A connected node, with its queues of outgoing messages and bodies.
struct Peer {
    connection: Connection,
    messages: UnboundedSender<Bytes>,
    waiting_bytes: Arc<AtomicU64>,
    pushes: UnboundedSender<push::PushedBody>,
    pushing_bytes: Arc<AtomicU64>,
}

/// The task that keeps a connection to a node.
struct Dialer {
    addr: SocketAddr,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Connections {
    peers: HashMap<NodeId, Peer>,
    dialers: HashMap<NodeId, Dialer>,
    closed: bool,
}

struct ConnectionPool {
    node_id: NodeId,
    endpoint: Endpoint,
    tls: parking_lot::Mutex<quinn::ClientConfig>,
    inbox: Arc<dyn Inbox>,
    connections: Mutex<Connections>,
    dropped_messages: AtomicU64,
}

/// Reaches all other nodes. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Peers {
    pool: Arc<ConnectionPool>,
}

impl Peers {
    pub(crate) fn new(
        node_id: NodeId,
        endpoint: Endpoint,
        tls: quinn::ClientConfig,
        inbox: Arc<dyn Inbox>,
    ) -> Self {
        Self {
            pool: Arc::new(ConnectionPool {
                node_id,
                endpoint,
                tls: parking_lot::Mutex::new(tls),
                inbox,
                connections: Mutex::default(),
                dropped_messages: AtomicU64::new(0),
            }),
        }
    }

    /// Uses another certificate for new connections.
    pub(crate) fn replace_tls(&self, tls: quinn::ClientConfig) {
        *self.pool.tls.lock() = tls;
    }

    /// This node's own id.
    pub(crate) fn node_id(&self) -> NodeId {
        self.pool.node_id
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.pool
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the other members of the cluster. Connects to the ones with lower ids, which leaves one
    /// connection per pair. Disconnects every unlisted node, even one that has just joined.
    pub(crate) fn set_nodes(&self, nodes: &[(NodeId, SocketAddr)]) {
        let mut connections = self.lock();
        if connections.closed {
            return;
        }
        connections.dialers.retain(|id, dialer| {
            let keep = nodes.contains(&(*id, dialer.addr)) && !dialer.task.is_finished();
            if !keep {
                dialer.task.abort();
            }
            keep
        });
        connections.peers.retain(|id, peer| {
            let keep = nodes.iter().any(|(n, _)| n == id);
            if !keep {
                peer.connection.close(0u32.into(), b"not a member");
            }
            keep
        });
        for (id, addr) in nodes {
            if *id < self.pool.node_id && !connections.dialers.contains_key(id) {
                let task = tasks::spawn(self.clone().keep_connected(*id, *addr));
                let dialer = Dialer { addr: *addr, task };
                connections.dialers.insert(*id, dialer);
            }
        }
    }

    /// Connects to a node again and again until the task is aborted.
    async fn keep_connected(self, node: NodeId, addr: SocketAddr) {
        let mut wait = FIRST_RETRY;
        let mut warned = false;
        loop {
            let tls = self.pool.tls.lock().clone();
            let reopen = || transport::open_dialer(self.pool.endpoint.local_addr()?.ip());
            let fresh = warned.then(reopen).and_then(Result::ok);
            match dial::connect(
                fresh.as_ref().unwrap_or(&self.pool.endpoint),
                &tls,
                node,
                addr,
            )
            .await
            {
                Ok(connection) => {
                    (wait, warned) = (FIRST_RETRY, false);
                    self.run(node, connection).await;
                }
                Err(why) => {
                    if !warned {
                        let node = node.0;
                        tracing::warn!(node, %addr, %why, "cannot connect to node, retrying");
                        warned = true;
                    }
                    wait = (wait * 2).min(LONGEST_RETRY);
                }
            }
            // Random, so that nodes which lost a peer together do not return together.
            let jitter = rand::random::<u64>() % (wait.as_millis() as u64 / 2 + 1);
            tokio::time::sleep(wait + Duration::from_millis(jitter)).await;
        }
    }

    /// Uses a connection to a peer until it ends, unless the peer's version is refused.
    pub(crate) async fn run(&self, peer: NodeId, connection: Connection) {
        let (admission, admitted) = watch::channel(false);
        // The peer asks for this node's version meanwhile, so its streams are read from the start.
        let receiving = stream::receive_streams(&connection, peer, &self.pool.inbox, admitted);
        let sending = async {
            if let Err(why) = self.admit_peer(peer, &connection).await {
                connection.close(0u32.into(), why.as_bytes());
                return why;
            }
            admission.send_replace(true);
            self.send_queued(peer, &connection).await
        };
        let why = tokio::select! {
            why = sending => why,
            why = receiving => why,
        };
        connection.close(0u32.into(), b"done");
        if *admission.borrow() {
            tracing::info!(peer = peer.0, %why, "disconnected from node");
        }
        let mut connections = self.lock();
        let is_same = |p: &Peer| p.connection.stable_id() == connection.stable_id();
        if connections.peers.get(&peer).is_some_and(is_same) {
            connections.peers.remove(&peer);
        }
    }

    async fn admit_peer(&self, peer: NodeId, connection: &Connection) -> Result<(), String> {
        let version = tokio::time::timeout(REQUEST_TIMEOUT, request_version(connection)).await;
        let version = version.map_err(|e| e.to_string())??;
        let admitted = self.pool.inbox.admit(peer, &version);
        if admitted.is_err() {
            // The dialer connects again as soon as this connection ends.
            tokio::time::sleep(LONGEST_RETRY).await;
        }
        admitted
    }

    /// Replaces an older connection to a peer, and sends on this one. Returns why that ended.
    async fn send_queued(&self, peer: NodeId, connection: &Connection) -> String {
        let (messages, message_queue) = unbounded_channel();
        let (pushes, push_queue) = unbounded_channel();
        let waiting_bytes = Arc::new(AtomicU64::new(0));
        let pushing_bytes = Arc::new(AtomicU64::new(0));
        {
            let mut connections = self.lock();
            if connections.closed {
                return "stopping".into();
            }
            let new = Peer {
                connection: connection.clone(),
                messages,
                waiting_bytes: waiting_bytes.clone(),
                pushes,
                pushing_bytes: pushing_bytes.clone(),
            };
            if let Some(old) = connections.peers.insert(peer, new) {
                old.connection.close(0u32.into(), b"replaced");
            }
        }
        tracing::info!(peer = peer.0, addr = %connection.remote_address(), "connected to node");
        let sending = stream::send_control(connection.clone(), message_queue, waiting_bytes);
        let pushing = push::send_pushes(connection.clone(), push_queue, pushing_bytes);
        tokio::select! {
            why = sending => why,
            why = pushing => why,
        }
    }

    /// Queues a control message, or drops it if the peer is not connected or its queue is full.
    pub(crate) fn send(&self, to: NodeId, message: Bytes) {
        let connections = self.lock();
        let is_queued = connections.peers.get(&to).is_some_and(|peer| {
            let len = message.len() as u64 + stream::MESSAGE_OVERHEAD;
            if peer.waiting_bytes.fetch_add(len, Relaxed) + len > MAX_WAITING_BYTES {
                peer.waiting_bytes.fetch_sub(len, Relaxed);
                return false;
            }
            peer.messages.send(message).is_ok()
        });
        if !is_queued {
            self.pool.dropped_messages.fetch_add(1, Relaxed);
        }
    }

    /// Queues a body that the peer will need soon. Drops it, without counting that, if the peer is
    /// not connected or its queue is full.
    pub(crate) fn push(&self, to: NodeId, name: ChunkName, body: &Bytes) {
        let connections = self.lock();
        let Some(peer) = connections.peers.get(&to) else {
            return;
        };
        let len = body.len() as u64;
        if peer.pushing_bytes.fetch_add(len, Relaxed) + len > push::MAX_WAITING_BYTES
            || peer.pushes.send((name, body.clone())).is_err()
        {
            peer.pushing_bytes.fetch_sub(len, Relaxed);
        }
    }

    /// Sends a request to a peer and waits for its answer. Does not retry.
    pub(crate) async fn request(
        &self,
        to: impl Into<NodeId>,
        request: Bytes,
    ) -> Result<Bytes, PeerError> {
        let to = to.into();
        let connection = {
            let connections = self.lock();
            let peer = connections
                .peers
                .get(&to)
                .ok_or(PeerError::NotConnected(to))?;
            peer.connection.clone()
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, stream::request(&connection, request)).await {
            Ok(Ok(answer)) => answer.map_err(|why| PeerError::Refused(to, why)),
            Ok(Err(why)) => Err(PeerError::Failed(to, why)),
            Err(_) => Err(PeerError::Failed(
                to,
                format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()),
            )),
        }
    }

    /// Lists the connected peers.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        self.lock().peers.keys().copied().collect()
    }

    /// Returns the number of dropped control messages.
    pub(crate) fn dropped_messages(&self) -> u64 {
        self.pool.dropped_messages.load(Relaxed)
    }

    /// Closes all connections for good.
    pub(crate) fn close(&self) {
        let mut connections = self.lock();
        connections.closed = true;
        for (_, dialer) in connections.dialers.drain() {
            dialer.task.abort();
        }
        for (_, peer) in connections.peers.drain() {
            peer.connection.close(0u32.into(), b"stopping");
        }
    }
}
