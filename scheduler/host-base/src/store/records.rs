//! Seals and opens the records of turns, sandboxes and images with the domain key, for all code
//! that reads or writes them in the store.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::sealed::{SealedRecord, name_needs_alias};
use tidepool_proto::turn::{TurnRecord, hide_key};
use tidepool_proto::{ErrorKind, SandboxId, TurnNo};

use crate::error::{HostError, Result, chain};
use crate::state::affiliation::check_domain_key;
use crate::store::transfer::Store;

/// Returns whether a description is plain JSON, as releases before sealing wrote it.
pub fn is_unsealed(stored: &[u8]) -> bool {
    stored.starts_with(b"{")
}

/// Returns the key of the turn that saves the effects of a turn whose checkpoint follows.
pub(crate) fn name_deferred_checkpoint(turn: TurnNo) -> String {
    format!("checkpoint-of-turn-{turn}")
}

pub(crate) fn describe_damage(what: &str, why: &str) -> HostError {
    let text = format!("the record of {what} cannot be read: {why}");
    HostError::new(ErrorKind::Corruption, text)
}

impl Store {
    /// Seals the record of a turn. Returns its idempotency key in the hashed form that the store
    /// sees, and the sealed record.
    pub fn seal_turn(&self, sandbox: SandboxId, record: &TurnRecord) -> (String, Vec<u8>) {
        self.used_keys.note_key(sandbox, &record.key);
        let key = &self.key;
        let hidden = hide_key(key, sandbox, &record.key);
        (hidden, record.seal(key, sandbox, rand::random()))
    }

    pub(crate) async fn open_turn(&self, sandbox: SandboxId, stored: &[u8]) -> Result<TurnRecord> {
        if !TurnRecord::is_sealed(stored) {
            let checked = self.unsealed.check_turn(&self.client, sandbox, stored);
            checked.await?;
        }
        Ok(TurnRecord::open(&self.key, stored)?)
    }

    /// Reads up to `limit` turns, from the number `from` on.
    pub async fn read_turns(
        &self,
        sandbox: SandboxId,
        from: TurnNo,
        limit: u32,
    ) -> Result<Vec<StoredTurn>> {
        let mut turns = Vec::new();
        for stored in self.client.turns(sandbox, from, limit).await? {
            let (record, bytes) = (self.open_turn(sandbox, &stored).await?, stored.len());
            turns.push(StoredTurn { record, bytes });
        }
        Ok(turns)
    }

    /// Finds the turn with an idempotency key.
    pub async fn find_turn(&self, sandbox: SandboxId, key: &str) -> Result<Option<StoredTurn>> {
        let hidden = hide_key(&self.key, sandbox, key);
        if let Some(stored) = self.client.turn_by_key(sandbox, &hidden).await? {
            let (record, bytes) = (self.open_turn(sandbox, &stored).await?, stored.len());
            return Ok(Some(StoredTurn { record, bytes }));
        }
        match self.unsealed.find_key(&self.client, sandbox, key).await? {
            Some(turn) => Ok(self.read_turns(sandbox, turn, 1).await?.pop()),
            None => Ok(None),
        }
    }

    /// Seals the description of a sandbox or an image.
    pub fn seal_record(&self, record: &impl Serialize) -> Vec<u8> {
        let plain = serde_json::to_vec(record).expect("a record has only text keys");
        SealedRecord::seal(self.domain.clone(), &self.key, &plain, rand::random()).encode()
    }

    /// Opens the description of `what`, a sandbox or an image. None if it belongs to another
    /// domain, or is not sealed.
    pub fn open_record<T: DeserializeOwned>(&self, what: &str, stored: &[u8]) -> Result<Option<T>> {
        let damaged = |why: String| describe_damage(what, &why);
        if is_unsealed(stored) {
            self.unsealed.note_refusal(what);
            return Ok(None);
        }
        self.unsealed.forget_refusal(what);
        let sealed = SealedRecord::decode(stored).map_err(|e| damaged(chain(&e)))?;
        if sealed.domain != self.domain && sealed.domain != name_needs_alias(&self.domain) {
            return Ok(None);
        }
        check_domain_key(&self.key, what, sealed.key)?;
        let plain = sealed.open(&self.key).map_err(|e| damaged(chain(&e)))?;
        let record = serde_json::from_slice(&plain);
        record.map(Some).map_err(|e| damaged(e.to_string()))
    }
}

/// A turn's record, and the bytes that it takes in the store.
pub struct StoredTurn {
    pub record: TurnRecord,
    pub(crate) bytes: usize,
}

impl StoredTurn {
    /// Describes the turn for the API.
    pub fn info(&self) -> TurnInfo {
        let mut r = self.record.clone();
        let incidents = r.evidence.list_incidents();
        let mask = r.evidence.read_mask();
        r.evidence.remove_notes();
        TurnInfo {
            mask,
            masked: incidents.is_masked(),
            incidents,
            egress: r.evidence.take_egress(),
            checkpoint_follows: r.rerun().is_some(),
            diverged: r.evidence.divergence().map(String::from),
            turn: r.turn,
            key: r.key,
            command: r.command,
            started_ms: r.started_ms,
            ended_ms: r.ended_ms,
            verdict: r.verdict,
            checkpoint: r.checkpoint,
            evidence: r.evidence,
            stats: r.stats,
            record_bytes: self.bytes as u64,
            status: r.result.map(|result| result.status),
        }
    }
}
