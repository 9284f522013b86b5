//! A hash of all events of a simulation, and packets as text for a readable trace.

use tidepool_store_raft::{Body, Envelope};

use crate::messages::Packet;
use crate::rng::hash;

/// A hash over all events. Two runs of one seed must have the same hash.
pub(super) struct TraceHash(u64);

impl TraceHash {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Adds an event: its time, the number of its kind, and two values that identify it.
    pub(super) fn add(&mut self, now_us: u64, kind: u8, a: u64, b: u64) {
        let mut bytes = [0; 25];
        bytes[0] = kind;
        bytes[1..9].copy_from_slice(&now_us.to_le_bytes());
        bytes[9..17].copy_from_slice(&a.to_le_bytes());
        bytes[17..].copy_from_slice(&b.to_le_bytes());
        self.0 = hash(self.0, &bytes);
    }

    /// Returns the hash of the history and of the state in which it ended.
    pub(super) fn finish(&self, state_fingerprint: u64) -> u64 {
        hash(self.0, &state_fingerprint.to_le_bytes())
    }
}

pub(super) fn hash_packet(packet: &Packet) -> u64 {
    match packet {
        Packet::Envelopes(envelopes) => envelopes.iter().fold(0, |h, bytes| hash(h, bytes)),
        // The other kinds are not encoded, so the hash ignores their kind and contents.
        _ => 1,
    }
}

/// Describes a packet in one line of a trace.
pub(super) fn describe_packet(packet: &Packet) -> String {
    match packet {
        Packet::Envelopes(envelopes) => {
            let all: Vec<_> = envelopes.iter().map(|e| describe_envelope(e)).collect();
            all.join(", ")
        }
        other => format!("{other:.160?}"),
    }
}

fn describe_envelope(bytes: &[u8]) -> String {
    let envelope = match Envelope::decode(bytes) {
        Ok(envelope) => envelope,
        Err(e) => return e.to_string(),
    };
    match envelope.body {
        // Group, type, term, index, log term, commit, number of entries.
        Body::Raft(m) => format!(
            "g{} {:?} t{} i{} lt{} c{} n{}{}",
            envelope.group,
            m.msg_type(),
            m.term,
            m.index,
            m.log_term,
            m.commit,
            m.entries.len(),
            if m.reject { " no" } else { "" }
        ),
        other => format!("g{} {other:?}", envelope.group),
    }
}
