//! Replies to accepted commands, and their encoding for a node that forwards a command to a leader.

use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{ChunkName, Epoch, GcRound, NodeId, SandboxId};

use crate::kv::ReadError;

const VERSION: u8 = 1;
const MAX_TEXT: usize = tidepool_proto::wire::MAX_RECORD_NAME;

/// The reply to an accepted command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// To `Pin`: `names` holds the positions of the missing chunks in the command's list.
    /// The chunks that exist are now stamped with `round`.
    Missing {
        names: Vec<u32>,
        round: GcRound,
    },
    /// To `AddChunks`: the count and bytes of new chunks, and the round that all now carry.
    Added {
        chunks: u64,
        bytes: u64,
        round: GcRound,
    },
    /// To `CreateSandbox` and `AcquireSandbox`: the epoch that the caller now holds.
    Epoch(Epoch),
    /// To `TombstoneSandbox`: true if the sandbox exists, so that it got no tombstone.
    Exists(bool),
    /// To `ReserveName`: the sandbox that owns the name already.
    TakenBy(SandboxId),
    /// To `RemoveSandbox`: the name it had.
    Removed {
        name: String,
    },
    /// To the steps of a collection: the group's round, and the oldest round on which a commit may
    /// rest.
    Gc {
        round: GcRound,
        fence: GcRound,
    },
    /// To `Sweep`: the chunks whose records are deleted, and the size of their bodies. The caller
    /// may delete each body that no unapplied log entry needs.
    Swept {
        names: Vec<ChunkName>,
        bytes: u64,
    },
    /// To `AddNode`: the id of the node.
    Node(NodeId),
    /// To `AssignSandbox`: the version of the assignment.
    Assigned(u64),
}

impl Reply {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        match self {
            Reply::Done => w.u8(0),
            Reply::Missing { names, round } => {
                w.u8(1);
                w.varint(round.0);
                w.varint(names.len() as u64);
                for i in names {
                    w.varint(u64::from(*i));
                }
            }
            Reply::Added {
                chunks,
                bytes,
                round,
            } => {
                w.u8(2);
                w.varint(*chunks);
                w.varint(*bytes);
                w.varint(round.0);
            }
            Reply::Epoch(epoch) => {
                w.u8(3);
                w.varint(epoch.0);
            }
            Reply::Exists(exists) => {
                w.u8(4);
                w.u8(u8::from(*exists));
            }
            Reply::TakenBy(id) => {
                w.u8(5);
                w.raw(&id.0);
            }
            Reply::Removed { name } => {
                w.u8(6);
                w.bytes(name.as_bytes());
            }
            Reply::Node(id) => {
                w.u8(7);
                w.varint(id.0);
            }
            Reply::Assigned(version) => {
                w.u8(10);
                w.varint(*version);
            }
            Reply::Gc { round, fence } => {
                w.u8(8);
                w.varint(round.0);
                w.varint(fence.0);
            }
            Reply::Swept { names, bytes } => {
                w.u8(9);
                w.varint(*bytes);
                w.varint(names.len() as u64);
                for name in names {
                    w.raw(&name.0);
                }
            }
        }
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("reply", bytes, VERSION)?;
        let bad = |what: &str| ReadError(format!("not a reply: {what}"));
        let reply = match r.u8()? {
            0 => Reply::Done,
            1 => {
                let round = GcRound(r.varint()?);
                let n = r.varint()?;
                if n > tidepool_proto::wire::MAX_NAMES as u64 {
                    return Err(bad("too many names"));
                }
                let mut list = Vec::with_capacity(n as usize);
                for _ in 0..n {
                    list.push(u32::try_from(r.varint()?).map_err(|_| bad("position too large"))?);
                }
                Reply::Missing { names: list, round }
            }
            2 => Reply::Added {
                chunks: r.varint()?,
                bytes: r.varint()?,
                round: GcRound(r.varint()?),
            },
            3 => Reply::Epoch(Epoch(r.varint()?)),
            4 => Reply::Exists(r.u8()? != 0),
            5 => Reply::TakenBy(SandboxId(r.array()?)),
            6 => Reply::Removed {
                name: r.text(MAX_TEXT)?,
            },
            7 => Reply::Node(NodeId(r.varint()?)),
            8 => Reply::Gc {
                round: GcRound(r.varint()?),
                fence: GcRound(r.varint()?),
            },
            9 => {
                let bytes = r.varint()?;
                let n = r.count(tidepool_proto::wire::MAX_NAMES, ChunkName::LEN)?;
                let names = (0..n).map(|_| r.chunk_name()).collect::<Result<_, _>>()?;
                Reply::Swept { names, bytes }
            }
            10 => Reply::Assigned(r.varint()?),
            _ => return Err(bad("unknown kind")),
        };
        r.finish()?;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_round_trips_and_truncated_bytes_are_refused() {
        for reply in [
            Reply::Done,
            Reply::Missing {
                names: vec![0, 7, 300],
                round: GcRound(4),
            },
            Reply::Added {
                chunks: 3,
                bytes: 1 << 40,
                round: GcRound(5),
            },
            Reply::Gc {
                round: GcRound(7),
                fence: GcRound(6),
            },
            Reply::Swept {
                names: vec![ChunkName([1; 32]), ChunkName([2; 32])],
                bytes: 9,
            },
            Reply::Epoch(Epoch(9)),
            Reply::Exists(true),
            Reply::TakenBy(SandboxId([3; 16])),
            Reply::Removed { name: "x".into() },
            Reply::Node(NodeId(12)),
            Reply::Assigned(300),
        ] {
            let bytes = reply.encode();
            assert_eq!(Reply::decode(&bytes).unwrap(), reply);
            for len in 0..bytes.len() {
                assert!(Reply::decode(&bytes[..len]).is_err());
            }
        }
    }
}
