//! Hedged requests, for the renewal of leases.
//!
//! A leader that waits for its disk still acknowledges packets, so the router stays with it for
//! longer than a lease. See `docs/design/30-silent-nodes.md`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::wire::{self, Request, request, response};
use tidepool_proto::{GroupId, NodeId};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::router::{Delivery, Router};
use crate::error::ClientError;

/// The other members are asked after each of these delays. Then the host sends a new renewal.
const DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(550)];
/// Members can change without a failed request, and must be known before their leader stalls.
const MAX_MAP_AGE: Duration = Duration::from_secs(10);

impl Router {
    /// Like [`Router::call`]. If the leader of `group` is late, also asks the other members, one of
    /// which may lead by now. The request must be harmless if it is carried out twice.
    pub(crate) async fn call_hedged(
        self: &Arc<Self>,
        group: GroupId,
        op: request::Op,
    ) -> Result<response::Op, ClientError> {
        let frame = wire::frame(&Request::from(op.clone()))?;
        self.refresh_map_older_than(MAX_MAP_AGE);
        let mut hedges = JoinSet::new();
        if let Some(map) = self.map() {
            let members = map.members(group).iter().copied();
            let late = map.leader(group);
            for node in members.filter(|node| Some(*node) != late) {
                for delay in DELAYS {
                    let (router, frame) = (self.clone(), frame.clone());
                    hedges.spawn(async move {
                        sleep(delay).await;
                        router.ask_member(group, node, late, frame).await
                    });
                }
            }
        }
        let mut call = self.call(op);
        loop {
            tokio::select! {
                reply = &mut call => return reply,
                Some(hedge) = hedges.join_next() => {
                    if let Ok(Some(reply)) = hedge {
                        return Ok(reply);
                    }
                }
            }
        }
    }

    /// Asks a member, and then the leader that it names, unless that is the `late` one.
    async fn ask_member(
        &self,
        group: GroupId,
        member: NodeId,
        late: Option<NodeId>,
        frame: Bytes,
    ) -> Option<response::Op> {
        let named = match self.try_as_leader(group, member, frame.clone()).await? {
            Delivery::Answered(reply) => return Some(reply),
            Delivery::NotLeader(reply) => NodeId::read_optional(reply.leader),
        };
        let leader = named.filter(|node| Some(*node) != late)?;
        match self.try_as_leader(group, leader, frame).await? {
            Delivery::Answered(reply) => Some(reply),
            Delivery::NotLeader(_) => None,
        }
    }
}
