//! Messages between the members of raft groups. Encoded as a version byte and the envelope of
//! `raft.proto`.
//!
//! [`crate::MultiRaft`] creates and handles them; its caller encodes and carries them.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft_prost::Message as _;

use crate::messages::{self, envelope::Body as WireBody};

const VERSION: u8 = 1;
/// The largest encoded envelope that a node accepts.
pub const MAX_ENVELOPE: usize = 32 << 20;
/// Estimated bytes of a raft message, without its context and entries.
const MESSAGE_WEIGHT: usize = 64;
/// Estimated bytes of an entry, without its data and context.
const ENTRY_WEIGHT: usize = 32;
/// Estimated bytes of an envelope without a raft message.
const NOTICE_WEIGHT: usize = 16;

/// A message to another member of a group.
#[derive(Debug, Clone, PartialEq)]
pub struct Envelope {
    pub group: u32,
    pub body: Body,
}

/// The content of an [`Envelope`]. It is unrelated to the body of a chunk.
#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    /// A message of raft itself.
    Raft(Box<Message>),
    /// A replica without a leader asks whether it is still a member. `last` is its last log index.
    Member { last: u64 },
    /// The answer of a leader: the members at `index` do not include the receiver.
    NotMember { index: u64 },
    /// The sender's disk is full. Leaders must not hand it leadership.
    NoRoom,
}

/// The bytes are not a valid envelope.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid raft envelope: {0}")]
pub struct EnvelopeError(pub String);

impl Envelope {
    pub fn encode(&self) -> Vec<u8> {
        let body = match &self.body {
            Body::Raft(message) => WireBody::Raft(message.encode_to_vec().into()),
            Body::Member { last } => WireBody::Member(*last),
            Body::NotMember { index } => WireBody::NotMember(*index),
            Body::NoRoom => WireBody::NoRoom(true),
        };
        let wire = messages::Envelope {
            group: self.group,
            body: Some(body),
        };
        let mut out = Vec::with_capacity(1 + wire.encoded_len());
        out.push(VERSION);
        // Encoding into a Vec cannot fail.
        let _ = wire.encode(&mut out);
        out
    }

    /// Decodes an envelope. Refuses raft messages that a node only ever sends to itself.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let invalid = |what: &str| EnvelopeError(what.to_owned());
        if bytes.len() > MAX_ENVELOPE {
            return Err(EnvelopeError(format!(
                "it has {} bytes; the limit is {MAX_ENVELOPE}",
                bytes.len()
            )));
        }
        let (version, rest) = bytes.split_first().ok_or_else(|| invalid("it is empty"))?;
        if *version != VERSION {
            return Err(EnvelopeError(format!("unknown version {version}")));
        }
        let wire = messages::Envelope::decode(rest).map_err(|e| EnvelopeError(e.to_string()))?;
        let body = match wire.body.ok_or_else(|| invalid("it has no content"))? {
            WireBody::Raft(bytes) => {
                let message = Message::decode(&*bytes).map_err(|e| EnvelopeError(e.to_string()))?;
                if MessageType::from_i32(message.msg_type).is_none_or(raft::raw_node::is_local_msg)
                {
                    return Err(invalid("it contains a local raft message"));
                }
                Body::Raft(Box::new(message))
            }
            WireBody::Member(last) => Body::Member { last },
            WireBody::NotMember(index) => Body::NotMember { index },
            WireBody::NoRoom(_) => Body::NoRoom,
        };
        Ok(Self {
            group: wire.group,
            body,
        })
    }

    /// Estimates the size in bytes, for limits on queues.
    pub fn weight(&self) -> usize {
        match &self.body {
            Body::Raft(m) => {
                MESSAGE_WEIGHT
                    + m.context.len()
                    + m.entries
                        .iter()
                        .map(|e| e.data.len() + e.context.len() + ENTRY_WEIGHT)
                        .sum::<usize>()
            }
            Body::Member { .. } | Body::NotMember { .. } | Body::NoRoom => NOTICE_WEIGHT,
        }
    }
}
