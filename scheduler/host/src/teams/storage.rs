//! Measures the bytes that teams keep in the store, before deduplication: their images, and the
//! newest checkpoint of each sandbox.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tidepool_proto::api::teams::TeamInfo;
use tidepool_proto::api::{ImageInfo, unqualify_image_name};
use tidepool_proto::teams::{find_image_team, find_team};
use tidepool_proto::{CheckpointId, ErrorKind, ErrorReason};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::{HostError, Result};
use crate::keyed_locks::KeyedLocks;
use crate::store::transfer::Store;

/// Each sandbox and image counts as this at least, so that their number has a bound too.
const MIN_BYTES: u64 = 64 << 10;
/// A measurement serves for this multiple of its duration.
const AGE_FACTOR: u32 = 20;
const MAX_AGE: Duration = Duration::from_secs(15);
const LOOKUPS: usize = 32;

#[derive(Default)]
struct Measurement {
    bytes: u64,
    valid_until: Option<Instant>,
    checkpoints: HashMap<CheckpointId, u64>,
}

pub(crate) struct Storage {
    store: Store,
    measuring: KeyedLocks,
    last: parking_lot::Mutex<HashMap<String, Measurement>>,
}

pub(crate) fn describe_excess(team: &str, excess: impl std::fmt::Display) -> HostError {
    let text = format!("team {team} is at its limit: {excess}");
    HostError::new(ErrorKind::Denied, text).because(ErrorReason::QuotaExceeded)
}

impl Storage {
    pub(super) fn new(store: Store) -> Self {
        Self {
            store,
            measuring: KeyedLocks::default(),
            last: Default::default(),
        }
    }

    /// Fails if a team has reached its quota.
    pub(crate) async fn check(&self, team: &TeamInfo) -> Result<()> {
        let Some(quota) = team.settings.stored_bytes else {
            return Ok(());
        };
        let bytes = self.estimate(&team.name).await?;
        if bytes < quota {
            return Ok(());
        }
        let excess = format!(
            "its quota of stored bytes is {} MiB, and it has {}; remove files or images, or \
             sandboxes with --forget",
            quota >> 20,
            bytes >> 20
        );
        Err(describe_excess(&team.name, excess))
    }

    /// Returns a recent measurement.
    pub(crate) async fn estimate(&self, team: &str) -> Result<u64> {
        let _alone = self.measuring.lock(team).await;
        let last = self.last.lock().get(team).map(|m| (m.bytes, m.valid_until));
        match last {
            Some((bytes, until)) if until > Some(Instant::now()) => Ok(bytes),
            _ => self.measure(team).await,
        }
    }

    pub(crate) async fn measure(&self, team: &str) -> Result<u64> {
        let (since, client) = (Instant::now(), &self.store.client);
        let last = self.last.lock().remove(team).unwrap_or_default();
        let (images, mut sandboxes) = tokio::try_join!(client.images(), client.sandboxes())?;
        let mut now = Measurement::default();
        for (key, sealed) in images {
            if find_image_team(unqualify_image_name(&key)) == Some(team)
                && let Some(image) = self.store.open_record::<ImageInfo>(&key, &sealed)?
            {
                now.bytes += image.bytes.max(MIN_BYTES);
            }
        }
        sandboxes.retain(|sandbox| find_team(&sandbox.name) == Some(team));
        for batch in sandboxes.chunks(LOOKUPS) {
            let heads = try_join_all(batch.iter().map(|s| self.measure_head(s, &last))).await?;
            for (checkpoint, bytes) in heads.into_iter().flatten() {
                now.bytes = now.bytes.saturating_add(bytes.max(MIN_BYTES));
                now.checkpoints.insert(checkpoint, bytes);
            }
        }
        now.valid_until = Some(Instant::now() + MAX_AGE.min(since.elapsed() * AGE_FACTOR));
        let bytes = now.bytes;
        self.last.lock().insert(team.to_owned(), now);
        Ok(bytes)
    }

    async fn measure_head(
        &self,
        sandbox: &StoredSandbox,
        last: &Measurement,
    ) -> Result<Option<(CheckpointId, u64)>> {
        if let Some(head) = sandbox.head
            && let Some(bytes) = last.checkpoints.get(&head)
        {
            return Ok(Some((head, *bytes)));
        }
        match self.store.head(sandbox.id).await {
            Err(e) if e.kind == ErrorKind::NotFound => Ok(None),
            head => Ok(head?.map(|(id, manifest, _)| (id, manifest.logical_bytes()))),
        }
    }
}
