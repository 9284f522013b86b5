//! Uploads and commits, as a host makes them.
//!
//! The `host` client commits its turns through this file.
//!
//! The host pins all chunks, uploads the missing ones, and commits with the lowest GC round of the
//! replies. If the store refuses the commit because of a collection, the host starts again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidepool_proto::manifest::{Compat, Manifest, ProcessImage};
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::turn::{
    Conversation, Evidence, ExecResult, ExitStatus, Output, TurnRecord, TurnStats, Verdict,
};
use tidepool_proto::wire::{join_names, request};
use tidepool_proto::{CheckpointId, ChunkName, Epoch, GcRound, GroupId, SandboxId, TreeId, TurnNo};
use tidepool_store_state_machine::{Reply, op};

use super::SimClient;
use crate::messages::{Answer, Request, RequestError, RequestResult};
use crate::node::WORLD_START_MS;

/// A commit is tried this often before the host gives up.
const MAX_COMMIT_ATTEMPTS: u32 = 6;

/// The reason why the chunks of a turn are in the store.
#[derive(Debug, Clone, Copy)]
pub(super) enum Basis {
    /// The host uploads them.
    Upload,
    /// They belong to a checkpoint that existed in this GC round. They are not uploaded at first.
    Existing { round: GcRound },
}

/// A turn to commit.
pub(super) struct Turn {
    pub(super) sandbox: SandboxId,
    pub(super) epoch: Epoch,
    pub(super) turn: TurnNo,
    /// The checkpoint before this turn.
    pub(super) head: Option<CheckpointId>,
    /// The image and upper tree of a new checkpoint; none if no file changed.
    pub(super) trees: Option<[ChunkName; 2]>,
    pub(super) processes: Option<ChunkName>,
    pub(super) output: Option<ChunkName>,
}

impl Turn {
    fn key(&self) -> String {
        format!("k{}", self.turn)
    }

    fn manifest(&self) -> Option<Vec<u8>> {
        let [image, upper] = self.trees?;
        let processes = self.processes.map(|tree| ProcessImage {
            tree: TreeId(tree.0),
            bytes: 1,
            count: 1,
            compat: Compat {
                arch: String::new(),
                kernel: String::new(),
                criu: String::new(),
                cpu_flags: String::new(),
            },
        });
        let manifest = Manifest {
            sandbox: self.sandbox,
            epoch: self.epoch,
            turn: self.turn,
            parent: self.head,
            created_ms: 0,
            verdict: Verdict::Full,
            domain: "d".parse().ok()?,
            image_name: String::new(),
            image: TreeId(image.0),
            upper: TreeId(upper.0),
            processes,
            spec: Vec::new(),
            init_nonce: [0; 32],
            upper_bytes: 0,
        };
        Some(manifest.encode())
    }

    fn record(&self, checkpoint: CheckpointId) -> Vec<u8> {
        let result = self.output.map(|name| ExecResult {
            status: ExitStatus::Code(0),
            stdout: Output::Stored(BlobRef {
                len: 24,
                chunks: vec![name],
            }),
            stderr: Output::Inline(Vec::new()),
            truncated: false,
            request: None,
            rerun: None,
        });
        TurnRecord {
            turn: self.turn,
            key: self.key(),
            command: String::new(),
            started_ms: 0,
            ended_ms: 0,
            verdict: Verdict::Full,
            checkpoint,
            evidence: Evidence::default(),
            stats: TurnStats::default(),
            result,
            conversation: Conversation::default(),
        }
        .encode()
    }

    /// Returns the chunks from which all chunks of the turn are reachable.
    fn roots(&self) -> Vec<ChunkName> {
        let trees = self.trees.iter().flatten().chain(&self.processes);
        trees.chain(&self.output).copied().collect()
    }
}

impl SimClient {
    /// Pins chunks and uploads the missing ones. Returns the lowest GC round of the replies.
    pub(super) async fn upload(
        &self,
        session: [u8; 16],
        names: &BTreeSet<ChunkName>,
    ) -> RequestResult<GcRound> {
        let ttl_ms = 1000 * (1 + self.below(40));
        if self.upload_map.get() != self.read_map() && self.chance(25) {
            self.upload_map.set(self.read_map());
        }
        let map = self.upload_map.get();
        let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
        for name in names {
            let group = map.of_chunk(name);
            by_group.entry(group).or_default().push(*name);
        }
        // For `lower`, `NONE` is higher than any round.
        let mut lowest_round = GcRound::NONE;
        let mut missing: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
        for (group, names) in by_group {
            let mut pinned = self.pin(group, session, ttl_ms, &names).await?;
            lowest_round = lowest_round.lower(pinned.round);
            // All chunks of a new shard come from one old shard. Those still there count as pinned.
            if let Some(left) = pinned.missing.first().and_then(|n| map.left_by_chunk(n)) {
                let absent = self.find_missing(left, &pinned.missing).await?;
                let present = pinned.missing.iter().filter(|name| !absent.contains(name));
                (self.env.checker.borrow_mut()).note_pinned(present, pinned.round);
                pinned.missing = absent;
            }
            missing.insert(group, pinned.missing);
        }
        for (group, names) in missing {
            // Small puts keep the session open for a while.
            let put_len = 1 + self.below(6) as usize;
            for names in names.chunks(put_len) {
                let put = Request::Put {
                    group,
                    session,
                    ttl_ms,
                    names: names.to_vec(),
                };
                let Answer::Put { round } = self.ask_leader(group, put).await? else {
                    return Err(RequestError::Conflict);
                };
                self.env.checker.borrow_mut().note_pinned(names, round);
                lowest_round = lowest_round.lower(round);
            }
            if self.chance(10) {
                self.pause(10, 2000).await;
            }
        }
        Ok(lowest_round)
    }

    async fn pin(
        &self,
        group: GroupId,
        session: [u8; 16],
        ttl_ms: u64,
        names: &[ChunkName],
    ) -> RequestResult<PinnedChunks> {
        let pin = op::Op::Pin(op::Pin {
            session: Bytes::copy_from_slice(&session),
            expires_ms: WORLD_START_MS + self.env.now_us.get() / 1000 + ttl_ms,
            names: join_names(names),
        });
        let reply = self.propose(group, pin).await?;
        let Reply::Missing {
            names: missing,
            round,
        } = reply
        else {
            return Err(RequestError::Conflict);
        };
        // The reply lists positions in `names`, not chunk names.
        let is_missing = |i: usize| missing.contains(&(i as u32));
        let present = names.iter().enumerate().filter(|(i, _)| !is_missing(*i));
        let present = present.map(|(_, name)| name);
        self.env.checker.borrow_mut().note_pinned(present, round);
        let missing = missing.iter().filter_map(|i| names.get(*i as usize));
        Ok(PinnedChunks {
            missing: missing.copied().collect(),
            round,
        })
    }

    /// Uploads the chunks of a turn and commits it. Returns the checkpoint that the turn names.
    pub(super) async fn commit_turn(
        &self,
        turn: &Turn,
        mut basis: Basis,
    ) -> RequestResult<CheckpointId> {
        let manifest = turn.manifest();
        let new_checkpoint = manifest.as_ref().map(|m| Manifest::id_of(m));
        let Some(checkpoint) = new_checkpoint.or(turn.head) else {
            return Err(RequestError::Conflict);
        };
        let record = turn.record(checkpoint);
        let session: [u8; 16] = self.random_bytes();
        let names = self.env.content.reachable_from(turn.roots());
        for _ in 0..MAX_COMMIT_ATTEMPTS {
            let round = match std::mem::replace(&mut basis, Basis::Upload) {
                Basis::Existing { round } => round,
                Basis::Upload => self.upload(session, &names).await?,
            };
            // A capture takes time, in which collections can go on.
            if self.chance(15) {
                self.pause(100, 4000).await;
            }
            let commit = op::Op::Commit(request::Commit {
                sandbox: Bytes::copy_from_slice(&turn.sandbox.0),
                epoch: turn.epoch.0,
                turn: turn.turn.0,
                key: turn.key(),
                record: record.clone().into(),
                checkpoint: new_checkpoint
                    .map(|c| c.0.to_vec())
                    .unwrap_or_default()
                    .into(),
                manifest: manifest.clone().unwrap_or_default().into(),
                session: Bytes::copy_from_slice(&session),
                round: round.0,
                base: Bytes::new(),
            });
            match self.propose(self.group_of(&turn.sandbox), commit).await {
                Ok(_) => {
                    self.note_acknowledged_turn(turn, &record);
                    if self.chance(60) {
                        self.end_session(session).await;
                    }
                    return Ok(checkpoint);
                }
                Err(RequestError::Refused(refusal)) if refusal.upload_again => {}
                Err(e) => return Err(e),
            }
        }
        Err(RequestError::GaveUp)
    }

    fn note_acknowledged_turn(&self, turn: &Turn, record: &[u8]) {
        let mut checker = self.env.checker.borrow_mut();
        checker.note_acknowledged_turn(turn.sandbox, turn.turn, record);
    }

    async fn end_session(&self, session: [u8; 16]) {
        for group in self.read_map().shard_groups() {
            let session = Bytes::copy_from_slice(&session);
            let end = op::Op::EndSession(op::EndSession { session });
            if self.propose(group, end).await.is_err() {
                return;
            }
        }
    }
}

/// The reply to a pin.
struct PinnedChunks {
    missing: Vec<ChunkName>,
    /// The GC round in which the present chunks are now pinned.
    round: GcRound,
}
