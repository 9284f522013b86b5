//! The saved form of a TCP connection, which `save` writes and `rebuild` reads.

use crate::checkpoint::frozen::sandbox::Descriptor;
use crate::checkpoint::repairs::sockets::queued_bytes::Span;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A connection inside a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Connection {
    /// Both ends belong to programs, or did until one closed its descriptor.
    Accepted([End; 2]),
    /// The client of a connection that no program has accepted yet.
    Waiting(End),
}

/// One end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct End {
    /// `None` if its program has closed it.
    pub(super) holder: Option<Descriptor>,
    /// In a group, the member of that descriptor, or else a member with the end's address.
    #[serde(default, skip_serializing_if = "is_first")]
    pub(super) member: usize,
    pub(super) address: SocketAddr,
    pub(super) peer: SocketAddr,
    /// The bytes that it has sent and that its peer has not read.
    pub(super) sent: Span,
    /// Whether all of those had reached the peer's queue.
    pub(super) is_delivered: bool,
    pub(super) stopped_writing: bool,
    pub(super) stopped_reading: bool,
    pub(super) reuses_address: bool,
    pub(super) reuses_port: bool,
}

fn is_first(member: &usize) -> bool {
    *member == 0
}

impl End {
    /// Describes an end that its program has closed.
    pub(super) fn closed(member: usize, address: SocketAddr, peer: SocketAddr) -> Self {
        Self {
            holder: None,
            member,
            address,
            peer,
            sent: Span::default(),
            is_delivered: true,
            stopped_writing: true,
            stopped_reading: false,
            // Otherwise its remains would keep a server from listening on this port again.
            reuses_address: true,
            reuses_port: false,
        }
    }
}
