//! Reads and changes the record of a sandbox in the store, where its next host finds its pause, its
//! sleep and its limits. See `docs/design/67-pauses.md`.

use std::time::{Duration, Instant};

use tidepool_proto::api::OnExpiry;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{Epoch, ErrorKind, TurnNo};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::sandbox::Sandbox;
use crate::sandbox::record::{Pause, SandboxRecord};
use crate::store::transfer::Store;

/// The time in which the store has to note a pause or its end.
const WRITE_TIME: Duration = Duration::from_secs(30);

/// Without this, a sandbox that sleeps for its expiry would still be expired after its wake.
fn renew_after_sleep(record: &mut SandboxRecord) {
    let lifetime = record.lifetime.as_mut();
    if let Some(lifetime) = lifetime.filter(|lifetime| lifetime.on_expiry == OnExpiry::Sleep) {
        *lifetime = lifetime.renew(now_ms());
    }
}

impl SandboxRecord {
    /// Returns since when the sandbox is paused. `newest` is its newest checkpoint.
    pub fn find_pause(&self, store: &Store, newest: &Manifest) -> Result<Option<u64>> {
        let Some(pause) = &self.pause else {
            return Ok(None);
        };
        // Release 0.3 has left records whose pause outlasted a run of the sandbox.
        let has_run_since = newest.turn > pause.turn && !store.open_notes(newest)?.paused;
        Ok((!has_run_since).then_some(pause.since_ms))
    }
}

#[derive(Clone, Copy)]
pub struct RecordInStore<'a> {
    pub(super) store: &'a Store,
    pub(super) sandbox: &'a Sandbox,
}

impl RecordInStore<'_> {
    /// Notes since when the sandbox is paused, or that it is not. That also ends a sleep.
    pub async fn write_pause(self, epoch: Epoch, since_ms: Option<u64>) -> Result<()> {
        self.update_record(epoch, |record, turn| {
            record.pause = since_ms.map(|since_ms| Pause { since_ms, turn });
            record.asleep_since_ms = None;
        })
        .await
    }

    /// Notes that the sandbox does not sleep.
    pub async fn end_sleep(self, epoch: Epoch) -> Result<()> {
        self.update_record(epoch, |record, _| record.asleep_since_ms = None)
            .await
    }

    /// `change` also gets the newest turn. Fails if `epoch` is outdated.
    pub async fn update_record(
        self,
        epoch: Epoch,
        change: impl Fn(&mut SandboxRecord, TurnNo),
    ) -> Result<()> {
        let write = async {
            loop {
                let (mut stored, mut record) = self.load_record().await?;
                let old = record.clone();
                change(&mut record, stored.last_turn);
                if record == old {
                    return Ok(());
                }
                if old.asleep_since_ms.is_some() && record.asleep_since_ms.is_none() {
                    renew_after_sleep(&mut record);
                }
                stored.epoch = epoch;
                let meta = record.seal(self.store);
                match self.store.client.swap_sandbox_meta(&stored, meta).await {
                    // A client has replaced the annotation, or renewed the sandbox meanwhile.
                    Err(e) if e.kind() == ErrorKind::Conflict => {}
                    Err(e) => return Err(e.into()),
                    Ok(()) => {
                        self.sandbox.learn_record(stored.meta_version + 1, &record);
                        return Ok(());
                    }
                }
            }
        };
        let written = tokio::time::timeout(WRITE_TIME, write).await;
        written.map_err(|_| HostError::new(ErrorKind::Unavailable, "the store does not respond"))?
    }

    /// Reads the present record from the store.
    pub async fn load_record(self) -> Result<(StoredSandbox, SandboxRecord)> {
        let asked_at = Instant::now();
        let stored = self.store.client.sandbox(self.sandbox.id).await?;
        let stored = stored.ok_or_else(|| self.describe_removal())?;
        self.sandbox.check_versions(&stored, asked_at);
        let record = self.open_record(&stored)?;
        Ok((stored, record))
    }

    /// Opens a record that was just read, and notes its settings.
    pub fn open_record(self, stored: &StoredSandbox) -> Result<SandboxRecord> {
        let record =
            SandboxRecord::open(self.store, stored)?.ok_or_else(|| self.describe_removal())?;
        self.sandbox.learn_record(stored.meta_version, &record);
        self.sandbox.settings.learn_labels(stored);
        Ok(record)
    }

    fn describe_removal(self) -> HostError {
        HostError::not_found(format!("{} was removed", self.sandbox.record.name))
    }
}
