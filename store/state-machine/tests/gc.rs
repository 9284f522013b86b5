//! Collection rounds and fences, removals, retention rules and labels.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Conversation, Evidence, TurnRecord, TurnStats, Verdict};
use tidepool_proto::wire::{join_names, request};
use tidepool_proto::{CheckpointId, ChunkName, ErrorKind, GcRound, SandboxId, TurnNo};
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::retention::{Keep, RetentionRules, Scope, encode_labels};
use tidepool_store_state_machine::{ManifestRow, Refusal, Reply, SandboxState, keys, op};

use crate::common::Memory;

impl Memory {
    fn begin_round(&mut self, round: u64) {
        self.run_shard(Op::BeginRound(op::Round { round })).unwrap();
    }

    fn advance_fence(&mut self, round: u64) {
        self.run_shard(Op::AdvanceFence(op::Round { round }))
            .unwrap();
    }

    /// Counts the changes of the history. A removal must name the current count.
    fn changes(&self) -> u64 {
        let state = &self.0[&keys::sandbox(&SandboxId([1; 16]))];
        SandboxState::decode(state).unwrap().changes
    }
}

fn id() -> Bytes {
    Bytes::copy_from_slice(&[1; 16])
}

fn checkpoint(turn: u64) -> CheckpointId {
    Manifest::id_of(&[turn as u8])
}

fn join_checkpoints(turns: &[u64]) -> Bytes {
    turns
        .iter()
        .flat_map(|t| checkpoint(*t).0)
        .collect::<Vec<u8>>()
        .into()
}

/// Builds a commit. Round 0 means none; `base` is the turn of its base checkpoint.
fn commit(turn: u64, round: u64, base: Option<u64>) -> Op {
    let record = TurnRecord {
        turn: TurnNo(turn),
        key: String::new(),
        command: String::new(),
        started_ms: 0,
        ended_ms: 0,
        verdict: Verdict::Full,
        checkpoint: checkpoint(turn),
        evidence: Evidence::default(),
        stats: TurnStats::default(),
        result: None,
        conversation: Conversation::default(),
    };
    Op::Commit(request::Commit {
        sandbox: id(),
        epoch: 1,
        turn,
        record: record.encode().into(),
        checkpoint: Bytes::copy_from_slice(&checkpoint(turn).0),
        manifest: vec![turn as u8].into(),
        round,
        base: base.map(|t| join_checkpoints(&[t])).unwrap_or_default(),
        ..request::Commit::default()
    })
}

fn remove(changes: u64, turns: &[u64]) -> Op {
    Op::RemoveCheckpoints(request::RemoveCheckpoints {
        turns: None,
        sandbox: id(),
        changes,
        checkpoints: join_checkpoints(turns),
    })
}

fn sandbox_with(turns: u64) -> Memory {
    let mut m = Memory::default();
    m.run_shard(Op::CreateSandbox(request::CreateSandbox {
        id: id(),
        name: "a".into(),
        meta: Bytes::new(),
    }))
    .unwrap();
    for turn in 1..=turns {
        m.run_shard(commit(turn, 1, None)).unwrap();
    }
    m
}

#[test]
fn commit_based_on_round_before_fence_is_refused() {
    let mut m = sandbox_with(1);
    // Without a round and without a base.
    assert_eq!(
        m.run_shard(commit(2, 0, None)).unwrap_err().kind,
        ErrorKind::Invalid
    );
    m.begin_round(2);
    // The round has begun, but the fence has not advanced.
    m.run_shard(commit(2, 1, None)).unwrap();
    m.advance_fence(2);
    let refused = m.run_shard(commit(3, 1, None)).unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    assert!(refused.upload_again);
    // A repeated commit is accepted, whatever the fence is.
    m.run_shard(commit(2, 1, None)).unwrap();
    m.run_shard(commit(3, 2, None)).unwrap();
    // The round may be ahead of this group.
    m.run_shard(commit(4, 9, None)).unwrap();
    // An existing base is enough. If the commit also has a round, both are checked.
    m.begin_round(5);
    m.advance_fence(5);
    m.run_shard(commit(5, 0, Some(4))).unwrap();
    assert!(m.run_shard(commit(6, 2, Some(5))).unwrap_err().upload_again);
    m.run_shard(remove(m.changes(), &[4])).unwrap();
    assert!(m.run_shard(commit(6, 0, Some(4))).unwrap_err().upload_again);
    m.run_shard(commit(6, 5, Some(5))).unwrap();
}

#[test]
fn sweep_of_any_but_the_fenced_round_is_refused() {
    let mut m = Memory::default();
    let advance = |round| Op::AdvanceFence(op::Round { round });
    assert_eq!(
        m.run_shard(advance(2)).unwrap_err().kind,
        ErrorKind::Invalid
    );
    m.begin_round(3);
    m.begin_round(2);
    m.advance_fence(3);
    let now = Reply::Gc {
        round: GcRound(3),
        fence: GcRound(3),
    };
    assert_eq!(m.run_shard(advance(2)), Ok(now.clone()));
    assert_eq!(m.run_shard(Op::BeginRound(op::Round { round: 1 })), Ok(now));
    let sweep = |round| {
        Op::Sweep(op::Sweep {
            round,
            names: join_names(&[ChunkName([1; 32])]),
        })
    };
    for round in [0, 2, 4] {
        assert_eq!(
            m.run_shard(sweep(round)).unwrap_err().kind,
            ErrorKind::Conflict
        );
    }
    m.run_shard(sweep(3)).unwrap();
    // No sweep is valid between the begin of a round and its fence.
    m.begin_round(4);
    for round in [3, 4] {
        assert_eq!(
            m.run_shard(sweep(round)).unwrap_err().kind,
            ErrorKind::Conflict
        );
    }
}

#[test]
fn repeated_start_with_the_same_token_gets_the_same_round() {
    let mut m = Memory::default();
    let start = |t: u8| {
        Op::StartRound(op::StartRound {
            token: Bytes::copy_from_slice(&[t; 16]),
        })
    };
    let at_round = |round| {
        Ok(Reply::Gc {
            round: GcRound(round),
            fence: GcRound::FIRST,
        })
    };
    let two = at_round(2);
    assert_eq!(m.run_meta(start(1)), two);
    assert_eq!(m.run_meta(start(1)), two);
    assert_eq!(m.run_meta(start(2)), at_round(3));
    // A token of zeros is invalid, and only the meta group starts rounds (`run` uses a shard).
    assert!(m.run_meta(start(0)).is_err());
    assert!(m.run_shard(start(1)).is_err());
    let report = |round| {
        Op::ReportGc(op::ReportGc {
            round,
            report: Bytes::from_static(b"{}"),
        })
    };
    assert!(m.run_meta(report(2)).is_err());
    m.run_meta(report(3)).unwrap();
}

#[test]
fn removed_checkpoint_keeps_its_manifest_until_the_next_fence() {
    let mut m = sandbox_with(4);
    let kept = |keep| {
        Op::KeepCheckpoint(request::KeepCheckpoint {
            sandbox: id(),
            checkpoint: join_checkpoints(&[2]),
            keep,
        })
    };
    m.run_shard(kept(true)).unwrap();
    m.run_shard(kept(true)).unwrap();
    let changes = m.changes();
    assert_eq!(changes, 5, "four commits and one keep; a repeat is none");
    let kind = |r: Result<Reply, Refusal>| r.unwrap_err().kind;
    // The head, a kept checkpoint, an unknown checkpoint, an outdated plan.
    assert_eq!(kind(m.run_shard(remove(changes, &[4]))), ErrorKind::Invalid);
    assert_eq!(kind(m.run_shard(remove(changes, &[2]))), ErrorKind::Invalid);
    assert_eq!(
        kind(m.run_shard(remove(changes, &[9]))),
        ErrorKind::NotFound
    );
    assert_eq!(
        kind(m.run_shard(remove(changes - 1, &[1]))),
        ErrorKind::Conflict
    );
    m.run_shard(remove(changes, &[1, 3])).unwrap();
    let after = m.clone();
    m.run_shard(remove(changes, &[1, 3])).unwrap();
    assert_eq!(m, after);
    let row = |m: &Memory, turn| {
        m.0.get(&keys::manifest(&SandboxId([1; 16]), TurnNo(turn)))
            .cloned()
    };
    let bytes = row(&m, 1).unwrap();
    assert_eq!(
        ManifestRow::decode(&bytes).unwrap().removed,
        Some(GcRound::FIRST)
    );
    // Each place is a sandbox id of 16 bytes and a big-endian turn.
    let mut places = vec![];
    for turn in [1u64, 2, 3] {
        places.extend([1; 16]);
        places.extend(turn.to_be_bytes());
    }
    let purge = || {
        Op::Purge(op::Purge {
            checkpoints: places.clone().into(),
            ..op::Purge::default()
        })
    };
    m.begin_round(2);
    m.run_shard(purge()).unwrap();
    assert!(row(&m, 1).is_some());
    m.advance_fence(2);
    m.run_shard(purge()).unwrap();
    assert!(row(&m, 1).is_none() && row(&m, 3).is_none());
    assert!(row(&m, 2).is_some());
    // The record of the turn stays.
    assert!(m.0.contains_key(&keys::turn(&SandboxId([1; 16]), TurnNo(1))));
    m.run_shard(kept(false)).unwrap();
    m.run_shard(remove(m.changes(), &[2])).unwrap();
}

#[test]
fn removed_image_keeps_its_record_until_the_next_fence() {
    let mut m = Memory::default();
    let put = |round| {
        Op::PutImage(request::PutImage {
            name: "i".into(),
            record: Bytes::from_static(b"r"),
            roots: join_names(&[ChunkName([1; 32])]),
            round,
            replaces: Bytes::new(),
        })
    };
    m.run_meta(Op::BeginRound(op::Round { round: 2 })).unwrap();
    m.run_meta(Op::AdvanceFence(op::Round { round: 2 }))
        .unwrap();
    assert!(m.run_meta(put(1)).unwrap_err().upload_again);
    m.run_meta(put(2)).unwrap();
    // The image exists now, so this is a repeat and the fence does not matter.
    m.run_meta(put(1)).unwrap();
    let image = m.0[&keys::image("i")].clone();
    m.run_meta(Op::RemoveImage(request::Image { name: "i".into() }))
        .unwrap();
    // A grave is the record of a removed image. Its key ends in this tail, which names the round.
    let tail = keys::image_grave_tail(GcRound(2), &image);
    let grave = keys::image_grave(&tail);
    let purge = Op::Purge(op::Purge {
        images: vec![tail.into()],
        ..op::Purge::default()
    });
    m.run_meta(purge.clone()).unwrap();
    assert!(m.0.contains_key(&grave));
    m.run_meta(Op::BeginRound(op::Round { round: 3 })).unwrap();
    m.run_meta(Op::AdvanceFence(op::Round { round: 3 }))
        .unwrap();
    m.run_meta(purge).unwrap();
    assert!(!m.0.contains_key(&grave));
}

/// A commit that is based on either image may still be under way.
#[test]
fn both_images_of_one_name_that_were_removed_in_a_round_stay_roots() {
    let mut m = Memory::default();
    m.run_meta(Op::BeginRound(op::Round { round: 2 })).unwrap();
    m.run_meta(Op::AdvanceFence(op::Round { round: 2 }))
        .unwrap();
    for root in [1, 2] {
        let put = request::PutImage {
            name: "i".into(),
            record: Bytes::from_static(b"r"),
            roots: join_names(&[ChunkName([root; 32])]),
            round: 2,
            replaces: Bytes::new(),
        };
        m.run_meta(Op::PutImage(put)).unwrap();
        let image = m.0[&keys::image("i")].clone();
        m.run_meta(Op::RemoveImage(request::Image { name: "i".into() }))
            .unwrap();
        let grave = keys::image_grave(&keys::image_grave_tail(GcRound(2), &image));
        assert_eq!(m.0.get(&grave), Some(&image));
    }
    let graves =
        m.0.keys()
            .filter(|key| key.starts_with(&keys::image_grave(&[])));
    assert_eq!(graves.count(), 2);
}

#[test]
fn repeated_retention_rules_and_labels_change_nothing() {
    let mut m = sandbox_with(1);
    let mut rules = RetentionRules::default();
    let set = |p: &RetentionRules| {
        Op::SetRetentionRules(request::SetRetentionRules {
            rules: p.encode().into(),
        })
    };
    rules.set_rule(
        Scope::All,
        Some(Keep {
            last: 3,
            ..Keep::default()
        }),
    );
    m.run_meta(set(&rules)).unwrap();
    m.run_meta(set(&rules)).unwrap();
    let stored = RetentionRules::decode(&m.0[&keys::retention_rules()]).unwrap();
    assert_eq!((stored.version, &stored.rules), (1, &rules.rules));
    // `rules` still has version 0. With other content it is a stale write, not a repeat.
    rules.set_rule(Scope::All, None);
    assert_eq!(
        m.run_meta(set(&rules)).unwrap_err().kind,
        ErrorKind::Conflict
    );
    let before = m.changes();
    let labels = BTreeMap::from([("team".to_owned(), "x".to_owned())]);
    let label = || {
        Op::LabelSandbox(request::LabelSandbox {
            sandbox: id(),
            labels: encode_labels(&labels).into(),
        })
    };
    m.run_shard(label()).unwrap();
    m.run_shard(label()).unwrap();
    assert_eq!(m.changes(), before + 1);
}

#[test]
fn replaced_image_leaves_a_grave_and_a_stale_replacement_is_refused() {
    let mut m = Memory::default();
    let put = |record: &'static [u8], old: Option<&[u8]>| {
        let hash = old.map(|old| Manifest::id_of(old).0.to_vec());
        Op::PutImage(request::PutImage {
            name: "i".into(),
            record: Bytes::from_static(record),
            roots: join_names(&[ChunkName([record[0]; 32])]),
            round: 2,
            replaces: hash.unwrap_or_default().into(),
        })
    };
    m.run_meta(Op::BeginRound(op::Round { round: 2 })).unwrap();
    assert_eq!(
        m.run_meta(put(b"b", Some(b"a"))).unwrap_err().kind,
        ErrorKind::Conflict
    );
    m.run_meta(put(b"a", None)).unwrap();
    let first = m.0[&keys::image("i")].clone();
    // The second one is a retry.
    for _ in 0..2 {
        m.run_meta(put(b"b", Some(b"a"))).unwrap();
    }
    assert_eq!(
        m.run_meta(put(b"c", Some(b"a"))).unwrap_err().kind,
        ErrorKind::Conflict
    );
    let grave = keys::image_grave(&keys::image_grave_tail(GcRound(2), &first));
    assert_eq!(m.0[&grave], first);
    assert_ne!(m.0[&keys::image("i")], first);
}
