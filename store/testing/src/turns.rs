//! Sample manifests and turn records. A test overrides the fields that it cares about:
//! `Manifest { parent, ..sample_manifest(sandbox, epoch, turn) }`.

use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Conversation, Evidence, TurnRecord, TurnStats, Verdict};
use tidepool_proto::{CheckpointId, Epoch, SandboxId, TreeId, TurnNo};

/// Makes the manifest of a turn that changed files. Its trees do not exist.
#[must_use]
pub fn sample_manifest(sandbox: SandboxId, epoch: Epoch, turn: TurnNo) -> Manifest {
    Manifest {
        sandbox,
        epoch,
        turn,
        parent: None,
        created_ms: 0,
        verdict: Verdict::Files,
        domain: "d".parse().expect("a valid name"),
        image_name: "image".into(),
        image: TreeId([1; 32]),
        upper: TreeId([turn.0 as u8; 32]),
        processes: None,
        spec: b"{}".to_vec(),
        init_nonce: [0; 32],
        upper_bytes: 0,
    }
}

/// Makes the record of a turn that changed files, without an idempotency key.
#[must_use]
pub fn sample_record(turn: TurnNo, checkpoint: CheckpointId) -> TurnRecord {
    TurnRecord {
        turn,
        key: String::new(),
        command: format!("command {turn}"),
        started_ms: 0,
        ended_ms: 0,
        verdict: Verdict::Files,
        checkpoint,
        evidence: Evidence::default(),
        stats: TurnStats::default(),
        result: None,
        conversation: Conversation::default(),
    }
}
