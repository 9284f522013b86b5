//! Messages between store nodes and their clients, over QUIC with mutual TLS.
//!
//! `proto/wire/client.proto` defines the protocol. This module has its limits, its frames, and its
//! lists of names and bodies.

mod frames;

pub use frames::{
    array, decode, frame, frame_bodies, frame_len, frame_request, join_bodies, join_names,
    split_bodies, split_names,
};

use crate::error::ErrorKind;
pub use crate::messages::{AppendEvents, ClaimCursor, IssuedCertificate, Request, Response};

/// The operations of a [`Request`].
pub mod request {
    pub use crate::cluster::{ChangeNode, IssueToken, Join, Propose, TopologyRequest};
    pub use crate::hosts::{
        AssignSandbox, AssignmentRequest, ChangeHost, HostsRequest, LeaveSandbox, RegisterHost,
        RenewLease,
    };
    pub use crate::messages::request::*;
}

/// The results in a [`Response`].
pub mod response {
    pub use crate::cluster::{Joined, NotLeader, Topology};
    pub use crate::hosts::{AssignmentInfo, Hosts, Lease};
    pub use crate::messages::response::*;
}

/// The ALPN name of the client protocol, with its version.
pub const ALPN: &[u8] = b"tidepool/1";
/// The ALPN name of the protocol between store nodes, with its version.
pub const PEER_ALPN: &[u8] = b"tidepool-peer/1";
/// The server name in every store node's certificate.
pub const SERVER_NAME: &str = "tidepool-store";
/// The server name in every host's certificate.
pub const HOST_SERVER_NAME: &str = "tidepool-host";
/// The most bytes of one message.
pub const MAX_FRAME: usize = (16 << 20) + (64 << 10);
/// A client puts at most this many body bytes into one request.
pub const MAX_PUT_BYTES: usize = 8 << 20;
/// A client puts at most this many bodies into one request.
pub const MAX_PUT_BODIES: usize = 4096;
/// The most names, ids or bodies in one list. Only lists in the collection's answers can be longer;
/// see [`ANSWER_BYTES`].
pub const MAX_NAMES: usize = 8192;
/// A node ends a response after this many bytes of bodies or records; the client requests the rest.
pub const ANSWER_BYTES: usize = 4 << 20;
/// The longest sandbox or image name, in bytes.
pub const MAX_RECORD_NAME: usize = 256;
/// The most bytes of a sandbox's metadata or of an image's record.
pub const MAX_RECORD: usize = 256 << 10;
/// The longest lifetime of an upload session without renewal, in milliseconds.
pub const MAX_SESSION_TTL_MS: u64 = 24 * 3600 * 1000;

/// Replaces the number of links in [`response::GcLinks`] if the chunk is missing.
pub const ABSENT: u32 = u32::MAX;

/// A message that is too long, cut off or invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// Longer than [`MAX_FRAME`].
    #[error("a frame of {len} bytes is over the bound of {MAX_FRAME}")]
    TooLong { len: u64 },
    /// The stream ended inside a frame.
    #[error("the stream ended inside a frame")]
    Truncated,
    /// The bytes are not a message of this protocol.
    #[error("not a message of this protocol: {0}")]
    Message(String),
    /// A field has more items than it may.
    #[error("{len} {items}; the limit is {limit}")]
    TooMany {
        items: &'static str,
        len: usize,
        limit: usize,
    },
    /// A field is invalid.
    #[error("{0}")]
    Field(&'static str),
}

impl From<request::Op> for Request {
    fn from(op: request::Op) -> Self {
        Self {
            op: Some(op),
            ..Self::default()
        }
    }
}

impl From<response::Op> for Response {
    fn from(op: response::Op) -> Self {
        Self { op: Some(op) }
    }
}

/// Returns the number of an error kind in messages. Numbers never change: nodes of several versions
/// talk to each other.
pub fn kind_code(kind: ErrorKind) -> u32 {
    match kind {
        ErrorKind::Failed => 0,
        ErrorKind::Invalid => 1,
        ErrorKind::NotFound => 2,
        ErrorKind::Conflict => 3,
        ErrorKind::Fenced => 4,
        ErrorKind::Unavailable => 5,
        ErrorKind::Corruption => 6,
        ErrorKind::Denied => 7,
    }
}

/// Returns the error kind of a number. An unknown number, of a newer peer, is `Failed`.
pub fn kind_from_code(code: u32) -> ErrorKind {
    let kinds = [
        ErrorKind::Invalid,
        ErrorKind::NotFound,
        ErrorKind::Conflict,
        ErrorKind::Fenced,
        ErrorKind::Unavailable,
        ErrorKind::Corruption,
        ErrorKind::Denied,
    ];
    let found = kinds.into_iter().find(|kind| kind_code(*kind) == code);
    found.unwrap_or(ErrorKind::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_read_back_from_their_numbers() {
        for code in 0..8 {
            assert_eq!(kind_code(kind_from_code(code)), code);
        }
        assert_eq!(kind_from_code(99), ErrorKind::Failed);
    }
}
