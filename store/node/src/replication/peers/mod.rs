//! Connections between store nodes: one QUIC connection per pair, on the port that clients use too.
//!
//! Raft messages are control messages: they share one stream and may be lost, since raft repeats
//! them. Bodies and raft snapshots have their own streams with a lower priority. A leader pushes
//! new bodies before followers need them. See `docs/design/23-peer-network.md`.

mod connections;
mod dial;
mod hand_over;
mod inbox;
mod messages;
mod push;
mod requests;
mod stream;
#[cfg(test)]
mod tests;
mod transport;

pub(crate) use connections::Peers;
pub(crate) use inbox::PeerInbox;
pub(crate) use push::IncomingPushes;
pub(crate) use requests::request_copies;
pub(crate) use transport::{ClusterBodies, PeerTransport};
