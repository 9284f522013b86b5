//! A store node in the client's own process. `dispatch` gives it the requests of a turn directly,
//! without QUIC.

use std::pin::Pin;

use bytes::Bytes;
use tidepool_proto::NodeId;
use tidepool_proto::wire::{request, response};

/// The reply to a request, or `None` after any failure.
pub type OwnReply = Pin<Box<dyn Future<Output = Option<response::Op>> + Send>>;

/// A store node in this process.
pub trait OwnNode: Send + Sync {
    fn id(&self) -> NodeId;
    /// Carries out a put whose bodies are apart from it.
    fn put(&self, request: request::Put, bodies: Vec<Bytes>) -> OwnReply;
    /// Carries out a pin, a commit or the end of a session.
    fn answer(&self, request: request::Op) -> OwnReply;
}
