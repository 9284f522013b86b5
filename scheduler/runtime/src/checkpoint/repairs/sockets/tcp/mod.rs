//! TCP connections with both ends inside a sandbox, or inside a group.
//!
//! CRIU restores every connected socket as a closed one. A dump saves the inner connections with
//! their unread bytes, and a restore connects the same sockets again before any process runs: see
//! `docs/design/56-inner-connections.md`. `survey`, `apply` and `group` call this.

mod connection;
mod group;
mod peers;
mod queues;
mod rebuild;
mod save;
mod socket_state;
mod transit;

pub(crate) use connection::Connection;
pub(crate) use group::{FrozenMember, rebuild_group_connections, save_group_connections};
pub(crate) use peers::Peers;
pub(crate) use rebuild::rebuild_connections;
pub(crate) use save::{count_queued_bytes, save_connections};
pub(crate) use transit::reset_interrupted;
