//! Puts to a store node in the client's own process, without QUIC. `dispatch` tries them first.

use std::pin::Pin;

use bytes::Bytes;
use tidepool_proto::NodeId;
use tidepool_proto::wire::{request, response};
use tokio::time::{Instant, timeout_at};

use super::route::Route;
use super::router::{Outgoing, Router};
use crate::connection::exchange::REPLY_TIMEOUT;

/// The reply to a put, or `None` after any failure.
pub type OwnPut = Pin<Box<dyn Future<Output = Option<response::Op>> + Send>>;

/// A store node in this process.
pub trait OwnNode: Send + Sync {
    fn id(&self) -> NodeId;
    /// Carries out a put whose bodies are apart from it.
    fn put(&self, request: request::Put, bodies: Vec<Bytes>) -> OwnPut;
}

impl Router {
    /// Returns the reply if this is a put, and the own node leads its shards and has stored it.
    /// After a failure, the request takes the usual way, which knows what each error means.
    pub(super) async fn put_to_own_node(
        &self,
        outgoing: &Outgoing,
        route: Route,
        deadline: Instant,
    ) -> Option<response::Op> {
        let Some(request::Op::Put(put)) = &outgoing.request.op else {
            return None;
        };
        let own = self.own_node.get()?;
        let map = self.map()?;
        let limit = match route {
            _ if map.is_single() => map.addr(own.id()).map(|_| deadline)?,
            Route::Leader(group) if map.leader(group) == Some(own.id()) => {
                deadline.min(Instant::now() + REPLY_TIMEOUT)
            }
            _ => return None,
        };
        let stored = own.put(put.clone(), outgoing.bodies.clone());
        timeout_at(limit, stored).await.ok()?
    }
}
