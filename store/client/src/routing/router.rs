//! [`Router`]: repeats a request until a node answers it or its deadline passes.
//!
//! Errors that a repetition cannot cure end the call at once: a refused certificate, an invalid
//! request, a full disk. Otherwise the router tries the leader, the node that a reply names as
//! leader, and then the other nodes. If it cannot reach a leader that others can, one of them
//! relays the request. Elections end within seconds, so it first repeats quickly.
//!
//! With several nodes, a silent one is given up early ([`crate::connection::liveness`]) and then
//! asked last for a while ([`super::unreachable_nodes`]). A single node is given up only when its
//! connection times out.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::wire::{self, Request, request, response};
use tidepool_proto::{ErrorKind, GroupId, NodeId};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use super::known_nodes::{Attempts, KnownNodes};
use super::own_node::OwnNode;
use super::route::Route;
use super::topology::ClusterMap;
use crate::config::ClientConfig;
use crate::connection::exchange::AttemptError;
use crate::connection::pool::ConnectionPool;
use crate::connection::transport::MAX_STREAMS;
use crate::error::ClientError;
use crate::futures::BoxFuture;
use crate::identity::ClientIdentity;

const MAX_IN_FLIGHT: usize = 48;
/// Leader changes that a call follows at once. After them it pauses as after a failure.
const MAX_REDIRECTS: u32 = 4;
/// Limit of the nodes that relay a request: the one that the client asks, and one more.
pub(super) const RELAYS: u32 = 2;
/// The time that a node has to relay a request. Its client waits a little longer for an answer.
const RELAY_TIME: Duration = Duration::from_secs(4);
/// The time that one request for the cluster map may take over all nodes.
const MAP_TIMEOUT: Duration = Duration::from_secs(3);
/// The map is not requested again within this time.
const MIN_MAP_AGE: Duration = Duration::from_millis(250);

/// Sends requests to the nodes of a store.
pub(crate) struct Router {
    pub(crate) config: ClientConfig,
    pool: ConnectionPool,
    nodes: KnownNodes,
    pub(crate) own_node: OnceLock<Arc<dyn OwnNode>>,
    /// The time of the last request for the map. The lock lets one caller at a time request it.
    map_requested_at: Mutex<Option<Instant>>,
    in_flight: Semaphore,
    /// Leases have their own permits, so that they never wait behind uploads.
    leases_in_flight: Semaphore,
}

/// A request on its way. The bodies of a put stay apart from it, so that they are not copied.
#[derive(Clone)]
pub(super) struct Outgoing {
    pub(super) request: Request,
    pub(super) bodies: Vec<Bytes>,
}

impl From<Request> for Outgoing {
    fn from(request: Request) -> Self {
        let bodies = Vec::new();
        Self { request, bodies }
    }
}

/// How a call treats the reply that a node does not lead the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnNotLeader {
    /// Asks the leader that the reply names.
    Follow,
    /// Returns, so that the caller can split its request anew.
    Return,
}

/// The outcome of [`Router::deliver`]. `NotLeader` occurs only with [`OnNotLeader::Return`].
pub(super) enum Delivery {
    Answered(response::Op),
    NotLeader(response::NotLeader),
}

impl Router {
    pub(crate) fn new(config: ClientConfig) -> Result<Self, ClientError> {
        Ok(Self {
            pool: ConnectionPool::new(&config)?,
            nodes: KnownNodes::new(&config),
            own_node: OnceLock::new(),
            config,
            map_requested_at: Mutex::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            leases_in_flight: Semaphore::new(MAX_STREAMS as usize - MAX_IN_FLIGHT),
        })
    }

    pub(crate) fn replace_identity(&self, identity: &ClientIdentity) -> Result<(), ClientError> {
        self.pool.replace_identity(identity, &self.config.addrs)
    }

    pub(crate) fn suggest_addresses(&self, addrs: Vec<SocketAddr>) {
        self.nodes.suggest(addrs);
    }

    pub(crate) fn map(&self) -> Option<Arc<ClusterMap>> {
        self.nodes.map()
    }

    /// Returns the deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.deadline
    }

    /// Returns the replicas of a group, the best one to read from first.
    pub(crate) fn rank_replicas(&self, map: &ClusterMap, group: GroupId) -> Vec<NodeId> {
        self.nodes.rank_replicas(map, group, |a| self.pool.rtt(a))
    }

    /// Sends a request along a route until a node answers it or `deadline` passes.
    #[inline(never)]
    pub(crate) fn send(
        &self,
        op: request::Op,
        route: Route,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<response::Op, ClientError>> {
        Box::pin(self.send_request(op.into(), RELAYS, route, deadline))
    }

    /// Sends a request of a client that cannot reach the leader of `group`.
    pub(crate) async fn send_relayed(
        &self,
        request: Request,
        relays: u32,
        group: GroupId,
    ) -> Result<response::Op, ClientError> {
        let deadline = Instant::now() + RELAY_TIME;
        self.send_request(request, relays, Route::Leader(group), deadline)
            .await
    }

    /// Sends a request without an operation to any node.
    pub(crate) async fn send_empty(&self) -> Result<response::Op, ClientError> {
        self.send_request(Request::default(), 0, Route::Any, self.deadline())
            .await
    }

    async fn send_request(
        &self,
        request: Request,
        relays: u32,
        route: Route,
        deadline: Instant,
    ) -> Result<response::Op, ClientError> {
        let sent = self.deliver(request.into(), relays, route, deadline, OnNotLeader::Follow);
        Ok(match sent.await? {
            Delivery::Answered(reply) => reply,
            Delivery::NotLeader(reply) => response::Op::NotLeader(reply),
        })
    }

    /// Like [`Router::send`], with a choice of what happens if the node does not lead the group.
    /// `relays` is the most nodes that may relay the request; 0 forbids relaying.
    pub(super) async fn deliver(
        &self,
        Outgoing { request, bodies }: Outgoing,
        relays: u32,
        route: Route,
        deadline: Instant,
        on_not_leader: OnNotLeader,
    ) -> Result<Delivery, ClientError> {
        let frame = wire::frame_request(&request, &bodies)?;
        let mut last_error = ClientError::new(
            ErrorKind::Unavailable,
            format!(
                "no store node answered within {:?} (addresses: {:?})",
                self.config.deadline, self.config.addrs
            ),
        );
        let mut backoff = Backoff::new();
        let mut attempts = Attempts::default();
        let mut redirects = 0;
        let mut route = route;
        loop {
            let addr = self.nodes.choose_address(route, &mut attempts);
            attempts.count += 1;
            match timeout_at(
                deadline,
                self.attempt(addr, &frame, self.choose_lane(&request)),
            )
            .await
            {
                Ok(Ok(response::Op::NotLeader(reply))) => {
                    last_error = no_leader(GroupId(reply.group));
                    tracing::debug!(
                        %addr, group = reply.group, leader = reply.leader,
                        "node does not lead the group"
                    );
                    let leader = NodeId::read_optional(reply.leader);
                    self.note_leader(addr, &reply, deadline).await;
                    if relays > 0 && leader.is_some() && !self.is_reachable(leader) {
                        let relayed = self.relay(addr, &request, &bodies, relays, deadline).await;
                        if let Some(reply) =
                            relayed.map_err(|e| e.after_attempts(attempts.count))?
                        {
                            return Ok(Delivery::Answered(reply));
                        }
                    }
                    // If this node names no reachable leader, go on: another node may know one.
                    // A part for several shards is split anew, or its shards might never meet.
                    let is_mixed = matches!(route, Route::Leader(g) if g.0 != reply.group);
                    if on_not_leader == OnNotLeader::Return
                        && (self.is_reachable(leader) || is_mixed)
                    {
                        return Ok(Delivery::NotLeader(reply));
                    }
                    // The route may have been `Any`, for want of a map. Now the group is known.
                    route = Route::Leader(GroupId(reply.group));
                    if !self.is_reachable(leader) {
                        attempts.useless.insert(addr);
                    } else if redirects < MAX_REDIRECTS {
                        redirects += 1;
                        continue;
                    } else {
                        redirects = 0;
                    }
                }
                Ok(Ok(reply)) => return Ok(Delivery::Answered(reply)),
                Ok(Err(AttemptError::Final(e))) => return Err(e.after_attempts(attempts.count)),
                Ok(Err(AttemptError::Retry(e))) => last_error = e,
                Ok(Err(AttemptError::Unreachable(e))) => {
                    last_error = e;
                    self.nodes.mark_unreachable(addr);
                    attempts.useless.insert(addr);
                    self.refresh_map(deadline).await;
                }
                Err(_) => return Err(last_error),
            }
            tracing::debug!(
                %addr, error = %last_error, attempts = attempts.count,
                "store request failed, retrying"
            );
            if timeout_at(deadline, backoff.pause()).await.is_err() {
                return Err(last_error);
            }
        }
    }

    /// Lets a node ask the leader, which this client cannot reach. None if the node cannot either.
    async fn relay(
        &self,
        addr: SocketAddr,
        request: &Request,
        bodies: &[Bytes],
        relays: u32,
        deadline: Instant,
    ) -> Result<Option<response::Op>, ClientError> {
        let relayed = Request {
            relays,
            ..request.clone()
        };
        let frame = wire::frame_request(&relayed, bodies)?;
        match timeout_at(
            deadline,
            self.attempt(addr, &frame, self.choose_lane(request)),
        )
        .await
        {
            Ok(Ok(response::Op::NotLeader(_))) => Ok(None),
            Ok(Ok(reply)) => Ok(Some(reply)),
            Ok(Err(AttemptError::Final(e))) => Err(e),
            Ok(Err(AttemptError::Retry(_) | AttemptError::Unreachable(_))) | Err(_) => Ok(None),
        }
    }

    /// Writes the leader that a reply names into the map, and requests a new map if the present
    /// one does not know that node, its address or that group.
    async fn note_leader(
        &self,
        sender: SocketAddr,
        reply: &response::NotLeader,
        deadline: Instant,
    ) {
        let (group, leader) = (GroupId(reply.group), NodeId::read_optional(reply.leader));
        let set_leader =
            |m: &mut ClusterMap| m.set_leader(group, leader) && m.shards.has_group(group);
        // The sender may have taken over the leader's address, which then never fails.
        let has_moved = leader.and_then(|node| self.map()?.addr(node)) == Some(sender);
        if !self.nodes.update_map(set_leader) || has_moved {
            self.refresh_map(deadline).await;
            self.nodes.update_map(set_leader);
        }
    }

    /// Whether a node is known and did not fail lately. Nodes name a dead leader until they notice.
    fn is_reachable(&self, node: Option<NodeId>) -> bool {
        let addr = node.and_then(|node| self.map()?.addr(node));
        addr.is_some_and(|a| !self.nodes.is_unreachable(a))
    }

    /// Sends a request to one node, without retries.
    #[inline(never)]
    pub(crate) fn send_to_node(
        &self,
        node: NodeId,
        op: request::Op,
    ) -> BoxFuture<'_, Result<response::Op, ClientError>> {
        Box::pin(self.send_to_node_unboxed(node, op))
    }

    async fn send_to_node_unboxed(
        &self,
        node: NodeId,
        op: request::Op,
    ) -> Result<response::Op, ClientError> {
        let unknown = || {
            ClientError::new(
                ErrorKind::Unavailable,
                format!("the cluster has no node {node}"),
            )
        };
        let find_addr = || self.map().and_then(|m| m.addr(node));
        let frame = [wire::frame(&Request::from(op))?];
        let mut addr = match find_addr() {
            Some(addr) => addr,
            None => {
                self.refresh_map(self.deadline()).await;
                find_addr().ok_or_else(unknown)?
            }
        };
        loop {
            let attempt = async {
                self.pool
                    .expect_node(addr, node, self.nodes.patience(addr))
                    .await?;
                self.attempt(addr, &frame, &self.in_flight).await
            };
            let error = match attempt.await {
                Ok(reply) => return Ok(reply),
                Err(AttemptError::Unreachable(e)) => e,
                Err(AttemptError::Final(e) | AttemptError::Retry(e)) => return Err(e),
            };
            self.nodes.mark_unreachable(addr);
            self.refresh_map(self.deadline()).await;
            // The node may have restarted at another address.
            match find_addr() {
                Some(new_addr) if new_addr != addr => addr = new_addr,
                _ => return Err(error),
            }
        }
    }

    /// Asks a node once, in case it leads a group. Only a leader's reply changes the map.
    pub(super) async fn try_as_leader(
        &self,
        group: GroupId,
        node: NodeId,
        frame: Bytes,
    ) -> Option<Delivery> {
        let addr = self.map()?.addr(node)?;
        // Without a permit: requests that wait for a stalled leader may hold them all.
        let reply = self
            .pool
            .exchange(addr, vec![frame], self.nodes.patience(addr));
        Some(match reply.await.ok()? {
            response::Op::NotLeader(reply) => Delivery::NotLeader(reply),
            reply => {
                self.nodes.update_map(|m| m.set_leader(group, Some(node)));
                Delivery::Answered(reply)
            }
        })
    }

    /// Requests a new map in the background, if the last request is longer ago than `age`.
    pub(super) fn refresh_map_older_than(self: &Arc<Self>, age: Duration) {
        let requested_at = self.map_requested_at.try_lock().map(|at| *at);
        if requested_at.is_ok_and(|at| at.is_none_or(|at| at.elapsed() > age)) {
            let router = self.clone();
            tokio::spawn(async move { router.refresh_map(router.deadline()).await });
        }
    }

    fn choose_lane(&self, request: &Request) -> &Semaphore {
        match request.op {
            Some(
                request::Op::RenewLease(_)
                | request::Op::RegisterHost(_)
                | request::Op::WatchAssignments(_),
            ) => &self.leases_in_flight,
            _ => &self.in_flight,
        }
    }

    async fn attempt(
        &self,
        addr: SocketAddr,
        frame: &[Bytes],
        lane: &Semaphore,
    ) -> Result<response::Op, AttemptError> {
        let _permit = lane.acquire().await.map_err(|_| {
            AttemptError::Final(ClientError::new(
                ErrorKind::Unavailable,
                "the store client is closed",
            ))
        })?;
        let patience = self.nodes.patience(addr);
        let reply = self.pool.exchange(addr, frame.to_vec(), patience).await;
        if !matches!(reply, Err(AttemptError::Unreachable(_))) {
            self.nodes.mark_reachable(addr);
        }
        reply
    }

    /// Requests a new cluster map from the first node that answers. If none does, the old map
    /// stays.
    #[inline(never)]
    pub(crate) fn refresh_map(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.refresh_map_unboxed(deadline))
    }

    async fn refresh_map_unboxed(&self, deadline: Instant) {
        let Ok(mut requested_at) = timeout_at(deadline, self.map_requested_at.lock()).await else {
            return;
        };
        if requested_at.is_some_and(|at| at.elapsed() < MIN_MAP_AGE) {
            return;
        }
        let op = request::Op::Topology(request::TopologyRequest {});
        let Ok(frame) = wire::frame(&Request::from(op)) else {
            return;
        };
        let limit = deadline.min(Instant::now() + MAP_TIMEOUT);
        for addr in self.nodes.addresses_by_preference() {
            let patience = self.nodes.patience(addr);
            let exchange = self.pool.exchange(addr, vec![frame.clone()], patience);
            let node_limit = limit.min(Instant::now() + MAP_TIMEOUT / 2);
            match timeout_at(node_limit, exchange).await {
                Ok(Ok(response::Op::Topology(topology))) => {
                    // The view of a removed node is outdated, and only better than none.
                    let is_member = topology.nodes.iter().any(|node| node.id == topology.node);
                    if (is_member || self.map().is_none())
                        && let Some(map) = ClusterMap::from_topology(&topology, addr)
                    {
                        self.nodes.replace_map(map);
                    }
                    if is_member {
                        break;
                    }
                    // A node that is just founding its cluster lists no node at all.
                    if !topology.nodes.is_empty() {
                        self.nodes.mark_unreachable(addr);
                    }
                }
                Ok(Ok(_) | Err(AttemptError::Final(_))) => break,
                // Or the next request would spend its time on the same dead addresses.
                _ if self.pool.rtt(addr).is_none() => self.nodes.mark_unreachable(addr),
                Ok(Err(AttemptError::Retry(_) | AttemptError::Unreachable(_))) | Err(_) => {}
            }
            if Instant::now() >= limit {
                break;
            }
        }
        *requested_at = Some(Instant::now());
    }
}

/// The growing pause between the attempts of one call.
struct Backoff {
    began: Instant,
    next: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(10);
    /// The longest pause while an election may still be going on, and after that.
    const LONGEST_EARLY: Duration = Duration::from_millis(200);
    const LONGEST_LATE: Duration = Duration::from_secs(1);
    const ELECTION: Duration = Duration::from_secs(6);

    fn new() -> Self {
        Self {
            began: Instant::now(),
            next: Self::FIRST,
        }
    }

    async fn pause(&mut self) {
        sleep(self.next).await;
        let longest = if self.began.elapsed() < Self::ELECTION {
            Self::LONGEST_EARLY
        } else {
            Self::LONGEST_LATE
        };
        self.next = (self.next * 2).min(longest);
    }
}

fn no_leader(group: GroupId) -> ClientError {
    ClientError::new(
        ErrorKind::Unavailable,
        format!("group {group} has no reachable leader"),
    )
}
