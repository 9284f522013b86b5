//! Seals and opens the records of turns, sandboxes and images with the domain key, for all code
//! that reads or writes them in the store.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::turn::{TurnRecord, hide_key};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_runtime::SandboxSpec;

use crate::error::{HostError, Result, chain};
use crate::state::affiliation::check_domain_key;
use crate::store::transfer::Store;

/// The first byte of a record that an older version wrote without sealing it.
const JSON: u8 = b'{';

impl Store {
    /// Seals the record of a turn. Returns its idempotency key in the hashed form that the store
    /// sees, and the sealed record.
    pub(crate) fn seal_turn(&self, sandbox: SandboxId, record: &TurnRecord) -> (String, Vec<u8>) {
        let key = &self.key;
        let hidden = hide_key(key, sandbox, &record.key);
        (hidden, record.seal(key, sandbox, rand::random()))
    }

    pub(crate) fn open_turn(&self, stored: &[u8]) -> Result<TurnRecord> {
        Ok(TurnRecord::open(&self.key, stored)?)
    }

    /// Finds the turn with an idempotency key.
    pub(crate) async fn find_turn(
        &self,
        sandbox: SandboxId,
        key: &str,
    ) -> Result<Option<StoredTurn>> {
        let hidden = hide_key(&self.key, sandbox, key);
        let stored = self.client.turn_by_key(sandbox, &hidden).await?;
        let open = |stored: Vec<u8>| {
            Ok(StoredTurn {
                record: self.open_turn(&stored)?,
                bytes: stored.len(),
            })
        };
        stored.map(open).transpose()
    }

    /// Seals the description of a sandbox or an image.
    pub(crate) fn seal_record(&self, record: &impl Serialize) -> Vec<u8> {
        let plain = serde_json::to_vec(record).expect("a record has only text keys");
        let (domain, key) = (self.domain.clone(), &self.key);
        SealedRecord::seal(domain, key, &plain, rand::random()).encode()
    }

    /// Opens the description of `what`, a sandbox or an image. None if it belongs to another
    /// domain.
    pub(crate) fn open_record<T: DeserializeOwned>(
        &self,
        what: &str,
        stored: &[u8],
    ) -> Result<Option<T>> {
        let damaged = |why: String| {
            let text = format!("the record of {what} cannot be read: {why}");
            HostError::new(ErrorKind::Corruption, text)
        };
        let plain = if stored.first() == Some(&JSON) {
            stored.to_vec()
        } else {
            let sealed = SealedRecord::decode(stored).map_err(|e| damaged(chain(&e)))?;
            if sealed.domain != self.domain {
                return Ok(None);
            }
            check_domain_key(&self.key, what, sealed.key)?;
            let opened = sealed.open(&self.key);
            opened.map_err(|e| damaged(chain(&e)))?
        };
        let record = serde_json::from_slice(&plain);
        record.map(Some).map_err(|e| damaged(e.to_string()))
    }

    /// Reads the specification of a checkpoint's sandbox.
    pub(crate) fn open_spec(&self, manifest: &Manifest) -> Result<SandboxSpec> {
        let spec = self.open_record("a checkpoint's sandbox", &manifest.spec)?;
        spec.ok_or_else(|| HostError::not_found("the checkpoint belongs to another domain"))
    }
}

/// A turn's record, and the bytes that it takes in the store.
pub(crate) struct StoredTurn {
    pub(crate) record: TurnRecord,
    pub(crate) bytes: usize,
}

impl StoredTurn {
    /// Describes the turn for the API.
    pub(crate) fn info(&self) -> TurnInfo {
        let r = self.record.clone();
        TurnInfo {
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
