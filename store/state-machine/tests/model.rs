//! Epochs, turns, names, sessions and chunk stamps, with fixed and with random commands. Commands
//! are also applied twice and late.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Conversation, Evidence, TurnRecord, TurnStats, Verdict};
use tidepool_proto::wire::{join_names, request};
use tidepool_proto::{
    CheckpointId, ChunkName, Epoch, ErrorKind, GcRound, SandboxId, SessionId, TurnNo,
};
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{
    ChunkState, Command, GroupKind, Refusal, Reply, SandboxState, ShardStats, apply, keys, op,
};

use crate::common::Memory;

impl Memory {
    fn sandbox(&self, id: SandboxId) -> SandboxState {
        SandboxState::decode(&self.0[&keys::sandbox(&id)]).unwrap()
    }

    fn stamp(&self, n: u8) -> Option<GcRound> {
        let value = self.0.get(&keys::chunk(&name(n)))?;
        Some(ChunkState::decode(value).unwrap().stamp)
    }
}

fn id(n: u8) -> SandboxId {
    SandboxId([n; 16])
}

fn bytes16(n: u8) -> Bytes {
    Bytes::copy_from_slice(&[n; 16])
}

fn name(n: u8) -> ChunkName {
    ChunkName([n; 32])
}

fn create(n: u8, label: &str) -> Op {
    Op::CreateSandbox(request::CreateSandbox {
        id: bytes16(n),
        name: label.into(),
        meta: Bytes::from_static(b"meta"),
    })
}

fn acquire(n: u8, token: u8) -> Op {
    Op::AcquireSandbox(request::AcquireSandbox {
        id: bytes16(n),
        token: bytes16(token),
        assignment: 0,
    })
}

/// Builds a commit. `variant` makes turns of the same number differ. The turn names the checkpoint
/// `previous`, or brings a new checkpoint if that is `None`.
fn commit(
    n: u8,
    epoch: u64,
    turn: u64,
    variant: u8,
    previous: Option<CheckpointId>,
) -> request::Commit {
    let manifest = vec![n, turn as u8, variant];
    let checkpoint = previous.unwrap_or_else(|| Manifest::id_of(&manifest));
    let key = format!("k{turn}-{variant}");
    let record = TurnRecord {
        turn: TurnNo(turn),
        key: key.clone(),
        command: String::new(),
        started_ms: 0,
        ended_ms: 0,
        verdict: Verdict::Full,
        checkpoint,
        evidence: Evidence::default(),
        stats: TurnStats::default(),
        result: None,
        conversation: Conversation::default(),
    };
    let new = previous.is_none();
    request::Commit {
        sandbox: bytes16(n),
        epoch,
        turn,
        key,
        record: record.encode().into(),
        checkpoint: if new {
            Bytes::copy_from_slice(&checkpoint.0)
        } else {
            Bytes::new()
        },
        manifest: if new { manifest.into() } else { Bytes::new() },
        session: Bytes::new(),
        round: 1,
        base: Bytes::new(),
    }
}

fn kind(result: Result<Reply, Refusal>) -> ErrorKind {
    result.unwrap_err().kind
}

/// Builds an `AddChunks` with these kind bits. The number of a chunk is also its length.
fn add_kind(session: u8, names: &[u8], expires_ms: u64, kind: u8) -> Op {
    let lens: Vec<u8> = names
        .iter()
        .flat_map(|n| u32::from(*n).to_le_bytes())
        .collect();
    Op::AddChunks(op::AddChunks {
        session: bytes16(session),
        expires_ms,
        names: join_names(&names.iter().map(|n| name(*n)).collect::<Vec<_>>()),
        lens: lens.into(),
        kinds: vec![kind; names.len()].into(),
    })
}

fn add(session: u8, names: &[u8], expires_ms: u64) -> Op {
    add_kind(session, names, expires_ms, op::BROUGHT)
}

fn pin(session: u8, names: &[u8], expires_ms: u64) -> Op {
    Op::Pin(op::Pin {
        session: bytes16(session),
        expires_ms,
        names: join_names(&names.iter().map(|n| name(*n)).collect::<Vec<_>>()),
    })
}

fn end(session: u8) -> Op {
    Op::EndSession(op::EndSession {
        session: bytes16(session),
    })
}

fn expire(session: u8) -> Op {
    Op::ExpireSessions(op::ExpireSessions {
        sessions: bytes16(session),
    })
}

#[test]
fn acquired_sandbox_fences_all_other_epochs() {
    let mut m = Memory::default();
    m.run_shard(create(1, "a")).unwrap();
    assert_eq!(m.run_shard(acquire(1, 7)), Ok(Reply::Epoch(Epoch(2))));
    assert_eq!(m.run_shard(acquire(1, 7)), Ok(Reply::Epoch(Epoch(2))));
    assert_eq!(m.run_shard(acquire(1, 8)), Ok(Reply::Epoch(Epoch(3))));
    assert_eq!(kind(m.run_shard(acquire(2, 7))), ErrorKind::NotFound);
    assert_eq!(kind(m.run_shard(acquire(1, 0))), ErrorKind::Invalid);
    for epoch in [0, 1, 2, 4] {
        assert_eq!(
            kind(m.run_shard(Op::Commit(commit(1, epoch, 1, 0, None)))),
            ErrorKind::Fenced
        );
    }
    m.run_shard(Op::Commit(commit(1, 3, 1, 0, None))).unwrap();
}

#[test]
fn commit_with_inconsistent_parts_is_refused() {
    let mut m = Memory::default();
    m.run_shard(create(1, "a")).unwrap();
    let good = commit(1, 1, 1, 0, None);
    let bad = [
        request::Commit {
            manifest: Bytes::from_static(b"other"),
            ..good.clone()
        },
        request::Commit {
            checkpoint: Bytes::new(),
            ..good.clone()
        },
        request::Commit {
            checkpoint: good.checkpoint.slice(1..),
            ..good.clone()
        },
        request::Commit {
            key: "another".into(),
            ..good.clone()
        },
        request::Commit {
            turn: 0,
            ..good.clone()
        },
        request::Commit {
            record: good.record.slice(1..),
            ..good.clone()
        },
        request::Commit {
            sandbox: bytes16(1).slice(1..),
            ..good.clone()
        },
        commit(1, 1, 1, 0, Some(CheckpointId([5; 32]))),
    ];
    for c in bad {
        assert_eq!(kind(m.run_shard(Op::Commit(c))), ErrorKind::Invalid);
    }
    assert_eq!(
        kind(m.run_shard(Op::Commit(commit(1, 1, 2, 0, None)))),
        ErrorKind::Conflict
    );
    m.run_shard(Op::Commit(good.clone())).unwrap();
    // An idempotency key belongs to one turn.
    let mut again = commit(1, 1, 2, 0, None);
    let mut record = TurnRecord::decode(&again.record).unwrap();
    record.key = good.key.clone();
    again.key = good.key;
    again.record = record.encode().into();
    assert_eq!(kind(m.run_shard(Op::Commit(again))), ErrorKind::Conflict);
}

#[test]
fn repeated_commit_of_a_known_manifest_is_accepted() {
    let mut m = Memory::default();
    m.run_shard(create(1, "a")).unwrap();
    let first = commit(1, 1, 1, 0, None);
    m.run_shard(Op::Commit(first.clone())).unwrap();
    let mut second = commit(1, 1, 2, 0, Some(Manifest::id_of(&first.manifest)));
    second.checkpoint = first.checkpoint.clone();
    second.manifest = first.manifest.clone();
    m.run_shard(Op::Commit(second.clone())).unwrap();
    m.run_shard(Op::Commit(second)).unwrap();
    assert_eq!(m.sandbox(id(1)).turns, 2);
}

#[test]
fn late_metadata_update_is_refused() {
    let mut m = Memory::default();
    m.run_shard(create(1, "a")).unwrap();
    let update = |version, text: &'static str| {
        Op::UpdateSandboxMeta(request::UpdateSandboxMeta {
            id: bytes16(1),
            epoch: 1,
            version,
            meta: Bytes::from_static(text.as_bytes()),
        })
    };
    m.run_shard(update(1, "b")).unwrap();
    m.run_shard(update(1, "b")).unwrap();
    m.run_shard(update(2, "c")).unwrap();
    assert_eq!(kind(m.run_shard(update(1, "b"))), ErrorKind::Conflict);
    assert_eq!(m.0[&keys::meta(&id(1))], b"c");
    assert_eq!(m.sandbox(id(1)).meta_version, 3);
}

#[test]
fn removed_sandbox_cannot_be_created_or_committed_again() {
    let mut m = Memory::default();
    m.run_shard(create(1, "a")).unwrap();
    m.run_shard(Op::Commit(commit(1, 1, 1, 0, None))).unwrap();
    let before_other = {
        let mut other = Memory::default();
        other.run_shard(create(2, "b")).unwrap();
        other
    };
    m.run_shard(create(2, "b")).unwrap();
    let remove = |epoch| {
        Op::RemoveSandbox(request::RemoveSandbox {
            id: bytes16(1),
            epoch,
        })
    };
    assert_eq!(kind(m.run_shard(remove(2))), ErrorKind::Fenced);
    let gone = Ok(Reply::Removed { name: "a".into() });
    assert_eq!(m.run_shard(remove(1)), gone);
    assert_eq!(m.run_shard(remove(1)), gone);
    assert_eq!(kind(m.run_shard(create(1, "a"))), ErrorKind::Conflict);
    assert_eq!(
        kind(m.run_shard(Op::Commit(commit(1, 1, 2, 0, None)))),
        ErrorKind::Fenced
    );
    // Manifests and turns can be purged after the next fence.
    let purge = || {
        Op::Purge(op::Purge {
            sandboxes: bytes16(1),
            ..op::Purge::default()
        })
    };
    let whole = m.clone();
    m.run_shard(purge()).unwrap();
    assert_eq!(m, whole);
    m.run_shard(Op::BeginRound(op::Round { round: 2 })).unwrap();
    m.run_shard(Op::AdvanceFence(op::Round { round: 2 }))
        .unwrap();
    m.run_shard(purge()).unwrap();
    m.0.remove(&keys::tombstone(&id(1)));
    m.0.remove(&keys::gc());
    assert_eq!(m, before_other);
}

#[test]
fn name_of_a_sandbox_that_was_never_created_can_be_replaced() {
    let (mut meta, mut shard) = (Memory::default(), Memory::default());
    let reserve = |n, replacing: Option<u8>| {
        Op::ReserveName(op::ReserveName {
            name: "x".into(),
            id: bytes16(n),
            replacing: replacing.map(bytes16).unwrap_or_default(),
        })
    };
    let tombstone = |n| Op::TombstoneSandbox(op::TombstoneSandbox { id: bytes16(n) });
    assert_eq!(meta.run_meta(reserve(1, None)), Ok(Reply::Done));
    // The creator died here. Another client blocks the id and takes the name.
    assert_eq!(meta.run_meta(reserve(2, None)), Ok(Reply::TakenBy(id(1))));
    assert_eq!(shard.run_shard(tombstone(1)), Ok(Reply::Exists(false)));
    assert_eq!(meta.run_meta(reserve(2, Some(1))), Ok(Reply::Done));
    // The late command of the dead creator is refused.
    assert_eq!(kind(shard.run_shard(create(1, "x"))), ErrorKind::Conflict);
    shard.run_shard(create(2, "x")).unwrap();
    assert_eq!(meta.run_meta(reserve(3, None)), Ok(Reply::TakenBy(id(2))));
    assert_eq!(shard.run_shard(tombstone(2)), Ok(Reply::Exists(true)));
    assert_eq!(
        meta.run_meta(reserve(3, Some(1))),
        Ok(Reply::TakenBy(id(2)))
    );
    let release = |n| {
        Op::ReleaseName(op::ReleaseName {
            name: "x".into(),
            id: bytes16(n),
        })
    };
    meta.run_meta(release(1)).unwrap();
    assert_eq!(meta.run_meta(reserve(3, None)), Ok(Reply::TakenBy(id(2))));
    meta.run_meta(release(2)).unwrap();
    assert_eq!(meta.run_meta(reserve(3, None)), Ok(Reply::Done));
}

#[test]
fn session_expires_at_its_latest_renewal() {
    let mut m = Memory::default();
    m.run_shard(pin(1, &[1, 2], 100)).unwrap();
    m.run_shard(add(1, &[1], 200)).unwrap();
    // A late, shorter renewal changes nothing.
    m.run_shard(pin(1, &[3], 50)).unwrap();
    let key = keys::session(&SessionId([1; 16]));
    m.run_at(GroupKind::Shard, 150, expire(1)).unwrap();
    assert!(m.0.contains_key(&key));
    m.run_at(GroupKind::Shard, 200, expire(1)).unwrap();
    assert!(!m.0.contains_key(&key));
    // Only a collection deletes chunks.
    assert!(m.0.contains_key(&keys::chunk(&name(1))));
}

#[test]
fn command_for_the_other_kind_of_group_is_refused() {
    let mut m = Memory::default();
    assert_eq!(kind(m.run_meta(create(1, "a"))), ErrorKind::Invalid);
    let image = Op::PutImage(request::PutImage {
        name: "i".into(),
        record: Bytes::new(),
        ..request::PutImage::default()
    });
    assert_eq!(kind(m.run_shard(image.clone())), ErrorKind::Invalid);
    m.run_meta(image).unwrap();
    let empty = Command::default();
    assert!(apply(GroupKind::Meta, &m, &empty).result.is_err());
}

#[derive(Debug, Clone)]
enum Step {
    Acquire {
        token: u8,
    },
    Commit {
        /// The commit names the present epoch minus this.
        behind: u64,
        /// 0 skips a turn, 1 is the next turn, 2 repeats the last one.
        turns_back: u64,
        variant: u8,
        /// The turn names the head, if there is one, instead of a new checkpoint.
        clean: bool,
    },
    Repeat {
        /// Selects the command to send again: 0 is the last one, 1 the one before it.
        back: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        1 => (1u8..5).prop_map(|token| Step::Acquire { token }),
        6 => (0u64..3, 0u64..3, 0u8..2, any::<bool>()).prop_map(|(behind, turns_back, variant, clean)| {
            Step::Commit { behind, turns_back, variant, clean }
        }),
        2 => (0usize..20).prop_map(|back| Step::Repeat { back }),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    /// Epochs only grow, turns have no gaps and never change, stale epochs are refused, and
    /// a recorded commit changes nothing when it is repeated.
    #[test]
    fn random_commits_keep_epochs_growing_and_turns_unchanged(steps in steps()) {
        let mut m = Memory::default();
        m.run_shard(create(1, "a")).unwrap();
        let mut sent: Vec<(Op, Result<Reply, Refusal>)> = Vec::new();
        let mut turns: BTreeMap<u64, (Bytes, Bytes)> = BTreeMap::new();
        for step in steps {
            let before = m.sandbox(id(1));
            match step {
                Step::Acquire { token } => {
                    let op = acquire(1, token);
                    let result = m.run_shard(op.clone());
                    let after = m.sandbox(id(1));
                    let wanted = before.epoch.0 + u64::from(before.token != [token; 16]);
                    prop_assert_eq!(after.epoch.0, wanted);
                    prop_assert_eq!(&result, &Ok(Reply::Epoch(after.epoch)));
                    sent.push((op, result));
                }
                Step::Commit { behind, turns_back, variant, clean } => {
                    let next = before.last_turn.0 + 1;
                    let turn = (next + 1).saturating_sub(turns_back).max(1);
                    let epoch = before.epoch.0.saturating_sub(behind);
                    let previous = before.head.filter(|_| clean);
                    let c = commit(1, epoch, turn, variant, previous);
                    let content = (c.record.clone(), c.checkpoint.clone());
                    let op = Op::Commit(c.clone());
                    let result = m.run_shard(op.clone());
                    match &result {
                        Err(e) if e.kind == ErrorKind::Fenced => prop_assert_ne!(epoch, before.epoch.0),
                        Err(e) => {
                            prop_assert_eq!(e.kind, ErrorKind::Conflict);
                            prop_assert!(turns.get(&turn).is_some_and(|old| *old != content) || turn > next);
                        }
                        Ok(_) => {
                            prop_assert_eq!(epoch, before.epoch.0);
                            let old = turns.insert(turn, content.clone());
                            prop_assert!(old.is_none_or(|old| old == content));
                        }
                    }
                    sent.push((op, result));
                }
                Step::Repeat { back } => {
                    if let Some((op, _)) = sent.len().checked_sub(back + 1).map(|i| sent[i].clone()) {
                        let is_acquire = matches!(op, Op::AcquireSandbox(_));
                        let state = m.clone();
                        let result = m.run_shard(op.clone());
                        // A commit that was too early before may be next in order now.
                        if let (Op::Commit(c), Ok(_)) = (op, result) {
                            let content = (c.record, c.checkpoint);
                            let old = turns.insert(c.turn, content.clone());
                            prop_assert!(old.is_none_or(|old| old == content));
                        }
                        // A repeated acquire with an old token takes a new epoch. Clients never
                        // reuse tokens.
                        if !is_acquire {
                            let old = state.sandbox(id(1));
                            let new = m.sandbox(id(1));
                            if old.epoch == new.epoch && old.turns == new.turns {
                                prop_assert_eq!(&state, &m);
                            }
                        }
                    }
                }
            }
            let after = m.sandbox(id(1));
            prop_assert!(after.epoch >= before.epoch);
            prop_assert!(after.turns >= before.turns);
        }
        for (turn, (record, _)) in &turns {
            prop_assert_eq!(&m.0[&keys::turn(&id(1), TurnNo(*turn))], record);
        }
    }

    /// Chunks carry the newest round in which they were added or pinned, and totals match.
    #[test]
    fn random_chunk_commands_keep_stamps_and_totals_correct(steps in prop::collection::vec((0u8..6, 0u8..3, prop::collection::vec(0u8..20, 0..8)), 1..60)) {
        let mut m = Memory::default();
        let mut chunks: BTreeMap<u8, GcRound> = BTreeMap::new();
        let (mut round, mut fence) = (GcRound::FIRST, GcRound::FIRST);
        for (action, session, names) in steps {
            match action {
                0 => {
                    m.run_shard(end(session)).unwrap();
                }
                1 => {
                    let missing = m.run_shard(pin(session, &names, 1)).unwrap();
                    let wanted = (0..names.len() as u32).filter(|i| !chunks.contains_key(&names[*i as usize]));
                    prop_assert_eq!(missing, Reply::Missing { names: wanted.collect(), round });
                    for n in &names {
                        chunks.entry(*n).and_modify(|stamp| *stamp = round);
                    }
                }
                2 => {
                    round = round.next();
                    let begun = m.run_shard(Op::BeginRound(op::Round { round: round.0 })).unwrap();
                    prop_assert_eq!(begun, Reply::Gc { round, fence });
                }
                3 => {
                    fence = round;
                    let advanced = m.run_shard(Op::AdvanceFence(op::Round { round: round.0 })).unwrap();
                    prop_assert_eq!(advanced, Reply::Gc { round, fence });
                }
                4 => {
                    let sweep = Op::Sweep(op::Sweep {
                        round: round.0,
                        names: join_names(&names.iter().map(|n| name(*n)).collect::<Vec<_>>()),
                    });
                    let result = m.run_shard(sweep);
                    if round != fence {
                        prop_assert_eq!(kind(result), ErrorKind::Conflict);
                    } else {
                        let gone: BTreeSet<u8> = names.iter().copied().filter(|n| chunks.get(n).is_some_and(|s| *s < round)).collect();
                        let bytes = gone.iter().map(|n| u64::from(*n)).sum();
                        prop_assert_eq!(result, Ok(Reply::Swept { names: gone.iter().map(|n| name(*n)).collect(), bytes }));
                        chunks.retain(|n, _| !gone.contains(n));
                    }
                }
                _ => {
                    let new: BTreeSet<u8> = names.iter().copied().filter(|n| !chunks.contains_key(n)).collect();
                    if session == 0 && !new.is_empty() {
                        // A chunk that is assumed to exist and does not: the whole command is
                        // refused.
                        let before = m.clone();
                        let refused = m.run_shard(add_kind(session, &names, 1, 0)).unwrap_err();
                        prop_assert!(refused.again && !refused.upload_again);
                        prop_assert_eq!(&before, &m);
                    }
                    let bytes = new.iter().map(|n| u64::from(*n)).sum();
                    let added = m.run_shard(add(session, &names, 1)).unwrap();
                    prop_assert_eq!(added, Reply::Added { chunks: new.len() as u64, bytes, round });
                    chunks.extend(names.iter().map(|n| (*n, round)));
                }
            }
            for n in 0..20 {
                prop_assert_eq!(m.stamp(n), chunks.get(&n).copied());
            }
            let stats = m.0.get(&keys::stats()).map(|b| ShardStats::decode(b).unwrap()).unwrap_or_default();
            prop_assert_eq!(stats.chunks, chunks.len() as u64);
            prop_assert_eq!(stats.chunk_bytes, chunks.keys().map(|n| u64::from(*n)).sum::<u64>());
        }
    }
}
