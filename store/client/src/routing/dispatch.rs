//! [`Router::call`]: finds the route of a request.
//!
//! Pins and puts can concern several shards. They become one request for each node that leads some
//! of the shards, all in flight at once, and their replies are merged. If a node does not lead a
//! shard after all, its part is split anew. Pinning or putting a chunk twice is harmless.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ChunkName, ErrorKind, GroupId, NodeId};
use tokio::time::{Instant, sleep, timeout_at};

use super::route::{self, Route};
use super::router::{Delivery, OnNotLeader, RELAYS, Router};
use super::split::{Positions, SplitPin, SplitPut, SplitRequest, take_bodies};
use super::topology::ClusterMap;
use crate::connection::exchange::REPLY_TIMEOUT;
use crate::error::ClientError;
use crate::futures::{BoxFuture, join_all};

/// The most rounds of a request; the deadline normally comes first. A round here is one attempt to
/// split and send the unanswered names, not a GC round.
const MAX_ROUNDS: u32 = 1000;
/// The first rounds follow each other without a pause.
const IMMEDIATE_ROUNDS: u32 = 3;
/// These rounds take about six seconds together, enough for an election.
const ELECTION_ROUNDS: u32 = 40;

impl Router {
    /// Sends a request to the node or nodes that can answer it, until they do.
    #[inline(never)]
    pub(crate) fn call(&self, op: request::Op) -> BoxFuture<'_, Result<response::Op, ClientError>> {
        Box::pin(async move {
            tracing::trace!(request = name_request(&op), "asking the store");
            match op {
                request::Op::Pin(pin) => {
                    let mut pin = SplitPin::new(pin)?;
                    self.send_parts(&mut pin).await?;
                    Ok(pin.into_reply())
                }
                request::Op::Put(mut put) => {
                    let bodies = take_bodies(&mut put)?;
                    Ok(response::Op::Put(self.send_put(put, bodies).await?))
                }
                op => {
                    let map = self.map();
                    let route = map.map_or(Route::Any, |m| route::find_route(&op, m.shards));
                    let deadline = self.deadline();
                    match self.ask_own_node(&op, &[], route, deadline).await {
                        Some(reply) => Ok(reply),
                        None => self.send(op, route, deadline).await,
                    }
                }
            }
        })
    }

    /// Stores bodies that fit one request. `request` has no names and bodies yet.
    pub(crate) async fn put(
        &self,
        request: request::Put,
        bodies: Vec<(ChunkName, Bytes)>,
    ) -> Result<response::Put, ClientError> {
        tracing::trace!(request = "Put", "asking the store");
        self.send_put(request, bodies).await
    }

    async fn send_put(
        &self,
        request: request::Put,
        bodies: Vec<(ChunkName, Bytes)>,
    ) -> Result<response::Put, ClientError> {
        let mut put = SplitPut::new(request, bodies);
        self.send_parts(&mut put).await?;
        Ok(put.into_reply())
    }

    /// Returns the reply if the own node leads the shards of a turn's request, and has carried it
    /// out. After a failure, the request takes the usual way, which knows what each error means.
    async fn ask_own_node(
        &self,
        op: &request::Op,
        bodies: &[Bytes],
        route: Route,
        deadline: Instant,
    ) -> Option<response::Op> {
        let own = self.own_node.get()?;
        let map = self.map()?;
        let limit = match route {
            _ if map.is_single() => map.addr(own.id()).map(|_| deadline)?,
            Route::Leader(group) if map.leader(group) == Some(own.id()) => {
                deadline.min(Instant::now() + REPLY_TIMEOUT)
            }
            _ => return None,
        };
        let reply = match op {
            request::Op::Put(put) => own.put(put.clone(), bodies.to_vec()),
            request::Op::Pin(_) | request::Op::Commit(_) | request::Op::EndSession(_) => {
                own.answer(op.clone())
            }
            _ => return None,
        };
        timeout_at(limit, reply).await.ok()?
    }

    /// Sends the parts of a request until every name is answered.
    async fn send_parts(&self, request: &mut dyn SplitRequest) -> Result<(), ClientError> {
        let deadline = self.deadline();
        let mut unanswered: Positions = (0..request.names().len() as u32).collect();
        for round in 0..MAX_ROUNDS {
            if unanswered.is_empty() {
                return Ok(());
            }
            if round >= IMMEDIATE_ROUNDS {
                pause_before_round(round, deadline).await?;
            }
            let parts = match self.map() {
                // A single node leads every shard, so it gets the request whole.
                Some(map) if round > 0 || !map.is_single() => {
                    split_by_leader(&map, request, &unanswered)
                }
                _ => vec![(Route::Any, unanswered)],
            };
            let sends = parts.into_iter().map(|(route, positions)| {
                let part = request.part(&positions);
                async move {
                    if let Some(op) = &part.request.op
                        && let Some(reply) =
                            self.ask_own_node(op, &part.bodies, route, deadline).await
                    {
                        return (positions, Ok(Delivery::Answered(reply)));
                    }
                    let sent = self.deliver(part, RELAYS, route, deadline, OnNotLeader::Return);
                    (positions, sent.await)
                }
            });
            unanswered = Positions::new();
            for (positions, result) in join_all(sends.collect()).await {
                match result? {
                    Delivery::Answered(reply) => request.merge_reply(reply)?,
                    Delivery::NotLeader(_) => unanswered.extend(positions),
                }
            }
        }
        Err(ClientError::new(
            ErrorKind::Unavailable,
            format!("the shards changed their leaders in each of {MAX_ROUNDS} attempts"),
        ))
    }
}

/// Groups names by the node that leads their shard, or by shard if its leader is unknown.
fn split_by_leader(
    map: &ClusterMap,
    request: &dyn SplitRequest,
    positions: &[u32],
) -> Vec<(Route, Positions)> {
    let mut by_leader: BTreeMap<NodeId, (GroupId, Positions)> = BTreeMap::new();
    let mut by_group: BTreeMap<GroupId, Positions> = BTreeMap::new();
    for position in positions {
        let group = map.shards.of_chunk(&request.names()[*position as usize]);
        match map.leader(group) {
            Some(leader) => {
                // The first of a leader's shards serves as the route for all of them.
                let (_, part) = by_leader.entry(leader).or_insert((group, Positions::new()));
                part.push(*position);
            }
            None => by_group.entry(group).or_default().push(*position),
        }
    }
    let parts = by_leader.into_values().chain(by_group);
    parts
        .map(|(group, part)| (Route::Leader(group), part))
        .collect()
}

/// Returns the name of an operation, without formatting its fields.
fn name_request(op: &request::Op) -> String {
    let mut start = [0u8; 24];
    let _ = write!(&mut start[..], "{op:?}");
    let name = start.into_iter().take_while(u8::is_ascii_alphabetic);
    name.map(char::from).collect()
}

/// Pauses before a request is split again: briefly for as long as an election lasts, then longer.
async fn pause_before_round(round: u32, deadline: Instant) -> Result<(), ClientError> {
    let doublings = if round < ELECTION_ROUNDS { 4 } else { 6 };
    let pause = Duration::from_millis(10 << round.min(doublings));
    timeout_at(deadline, sleep(pause)).await.map_err(|_| {
        ClientError::new(
            ErrorKind::Unavailable,
            format!("some shards had no leader until the deadline ({round} attempts)"),
        )
    })
}
