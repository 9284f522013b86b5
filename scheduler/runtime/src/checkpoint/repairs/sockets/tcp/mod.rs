//! TCP connections with both ends inside a sandbox.
//!
//! CRIU restores every connected socket as a closed one. A dump saves the inner connections with
//! their unread bytes, and a restore connects the same sockets again before any process runs: see
//! `docs/design/56-inner-connections.md`. `survey` and `apply` call this.

mod connection;
mod queues;
mod rebuild;
mod save;
mod socket_state;
mod transit;

pub(crate) use connection::Connection;
pub(crate) use rebuild::rebuild_connections;
pub(crate) use save::{count_queued_bytes, save_connections};
pub(crate) use transit::reset_interrupted;
