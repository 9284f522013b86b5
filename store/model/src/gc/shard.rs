//! A shard of the model: its rows, and the commands that the clients send.
//!
//! The header of `gc.rs` describes the roles of the chunks and sandboxes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Conversation, Evidence, TurnRecord, TurnStats, Verdict};
use tidepool_proto::wire::{join_names, request};
use tidepool_proto::{CheckpointId, ChunkName, Epoch, GcRound, SandboxId, TreeId, TurnNo};
use tidepool_store_state_machine::gc::load_gc_state;
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{
    Command, GroupKind, KvRead, ManifestRow, ReadError, Refusal, Reply, Write, apply, keys, op,
};

pub(super) const X: ChunkName = ChunkName([1; 32]);
pub(super) const Y: ChunkName = ChunkName([2; 32]);
/// The only chunk of the head of S, in shard 0.
pub(super) const Z: ChunkName = ChunkName([3; 32]);
pub(super) const S: SandboxId = SandboxId([1; 16]);
pub(super) const T: SandboxId = SandboxId([2; 16]);

/// The state of one shard. Most steps leave it as it is, so states share it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Shard(pub(super) Arc<BTreeMap<Vec<u8>, Vec<u8>>>);

impl KvRead for Shard {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.0.get(key).cloned())
    }
}

impl Shard {
    /// Applies a command, but only those writes that `keep` selects.
    pub(super) fn run(&mut self, op: Op, keep: impl Fn(&Write) -> bool) -> Result<Reply, Refusal> {
        let outcome = apply(GroupKind::Shard, self, &Command::new(0, op));
        for write in outcome.writes.into_iter().filter(keep) {
            let rows = Arc::make_mut(&mut self.0);
            match write {
                Write::Put { key, value } => drop(rows.insert(key, value)),
                Write::Delete { key } => drop(rows.remove(&key)),
                Write::DeletePrefix { prefix } => rows.retain(|k, _| !k.starts_with(&prefix)),
            }
        }
        outcome.result
    }

    pub(super) fn forget_sessions(&mut self) {
        let is_session = |key: &[u8]| key[0] == keys::Table::Session as u8;
        if self.0.keys().any(|key| is_session(key)) {
            Arc::make_mut(&mut self.0).retain(|key, _| !is_session(key));
        }
    }

    pub(super) fn round(&self) -> GcRound {
        load_gc_state(self).map_or(GcRound::NONE, |gc| gc.round)
    }

    pub(super) fn has(&self, name: &ChunkName) -> bool {
        self.0.contains_key(&keys::chunk(name))
    }

    /// Lists all manifests, each with the round of its removal; `None` if it is not removed.
    pub(super) fn manifests(&self) -> Vec<(Option<GcRound>, Manifest)> {
        let rows = self
            .0
            .iter()
            .filter(|(k, _)| k[0] == keys::Table::Manifest as u8);
        rows.filter_map(|(_, v)| {
            let row = ManifestRow::decode(v).ok()?;
            Some((row.removed, Manifest::decode(row.manifest).ok()?))
        })
        .collect()
    }
}

/// Returns the id and the bytes of a manifest that links to the chunks in `needs`.
pub(super) fn manifest(
    sandbox: SandboxId,
    turn: u64,
    needs: [ChunkName; 2],
) -> (CheckpointId, Vec<u8>) {
    let bytes = Manifest {
        sandbox,
        epoch: Epoch(1),
        turn: TurnNo(turn),
        parent: None,
        created_ms: 0,
        verdict: Verdict::Files,
        domain: "d".parse().expect("a label"),
        image_name: String::new(),
        image: TreeId(needs[0].0),
        upper: TreeId(needs[1].0),
        processes: None,
        spec: Vec::new(),
        init_nonce: [0; 32],
        upper_bytes: 0,
    }
    .encode();
    (Manifest::id_of(&bytes), bytes)
}

pub(super) fn commit_op(
    sandbox: SandboxId,
    turn: u64,
    needs: [ChunkName; 2],
    round: GcRound,
) -> Op {
    let (id, bytes) = manifest(sandbox, turn, needs);
    let record = TurnRecord {
        turn: TurnNo(turn),
        key: String::new(),
        command: String::new(),
        started_ms: 0,
        ended_ms: 0,
        verdict: Verdict::Files,
        checkpoint: id,
        evidence: Evidence::default(),
        stats: TurnStats::default(),
        result: None,
        conversation: Conversation::default(),
    };
    Op::Commit(request::Commit {
        sandbox: Bytes::copy_from_slice(&sandbox.0),
        epoch: 1,
        turn,
        record: record.encode().into(),
        checkpoint: Bytes::copy_from_slice(&id.0),
        manifest: bytes.into(),
        round: round.0,
        ..request::Commit::default()
    })
}

pub(super) fn add_op(name: ChunkName) -> Op {
    Op::AddChunks(op::AddChunks {
        session: Bytes::copy_from_slice(&[1; 16]),
        expires_ms: 1,
        names: join_names(&[name]),
        lens: Bytes::copy_from_slice(&1u32.to_le_bytes()),
        kinds: Bytes::copy_from_slice(&[op::BROUGHT]),
    })
}

/// Returns the shard of a chunk.
pub(super) fn shard_of(name: &ChunkName) -> usize {
    usize::from(*name == Y)
}
