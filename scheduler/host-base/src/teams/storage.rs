//! Measures the bytes that teams keep in the store: their images and volumes, and the checkpoints
//! and recorded output of their sandboxes. See `docs/design/82-teams.md`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tidepool_basics::tasks;
use tidepool_proto::api::teams::{TeamInfo, TeamSettings};
use tidepool_proto::api::{ImageInfo, unqualify_image_name};
use tidepool_proto::teams::{find_image_team, find_team};
use tidepool_proto::volume::{VolumeRecord, find_volume_name};
use tidepool_proto::{ErrorKind, ErrorReason, SandboxId};

use super::tally::SandboxTally;
use crate::error::{HostError, Result};
use crate::keyed_locks::KeyedLocks;
use crate::store::transfer::Store;

/// Each sandbox, image and volume counts as this at least, so that their number has a bound too.
const MIN_BYTES: u64 = 64 << 10;
/// A measurement serves for this multiple of its duration.
const AGE_FACTOR: u32 = 20;
const MAX_AGE: Duration = Duration::from_secs(15);
/// After this time, even an estimate reads all turns again.
const MAX_TALLY_AGE: Duration = Duration::from_secs(3600);
const SLOW: Duration = Duration::from_secs(1);
/// With more sandboxes and images in the domain, no request waits for a second measurement.
const MANY_RECORDS: usize = 2000;
const LOOKUPS: usize = 32;

/// The fields of the same names in [`tidepool_proto::api::teams::TeamUsage`].
#[derive(Clone, Copy, Default)]
pub struct StoredBytes {
    pub stored_bytes: u64,
    pub output_bytes: u64,
    pub history_bytes: u64,
}

impl StoredBytes {
    fn add_sandbox(&mut self, tally: &SandboxTally) {
        let stored = (tally.newest_bytes.max(MIN_BYTES)).saturating_add(tally.output_bytes);
        self.stored_bytes = self.stored_bytes.saturating_add(stored);
        self.output_bytes = self.output_bytes.saturating_add(tally.output_bytes);
        self.history_bytes = (self.history_bytes).saturating_add(tally.count_history_bytes());
    }

    fn find_excess(&self, quotas: &TeamSettings) -> Option<String> {
        let show = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
        if let Some(quota) = (quotas.stored_bytes).filter(|quota| self.stored_bytes >= *quota) {
            return Some(format!(
                "its quota of stored bytes is {}, and it has {}, of which {} are recorded output; \
                 remove files, images or volumes, or sandboxes with --forget",
                show(quota),
                show(self.stored_bytes),
                show(self.output_bytes)
            ));
        }
        let quota = (quotas.history_bytes).filter(|quota| self.history_bytes >= *quota)?;
        Some(format!(
            "its quota for older checkpoints is {}, and it has {}; remove some with `tidepool \
             checkpoint rm`, or sandboxes with --forget",
            show(quota),
            show(self.history_bytes)
        ))
    }
}

/// The end of a measurement, and its cost.
#[derive(Clone, Copy)]
struct Timing {
    ended: Instant,
    duration: Duration,
}

impl Timing {
    fn since(start: Instant) -> Self {
        Self {
            ended: Instant::now(),
            duration: start.elapsed(),
        }
    }

    fn is_recent(self, max_age: Duration) -> bool {
        self.ended.elapsed() < max_age.min(self.duration * AGE_FACTOR)
    }
}

struct Measurement {
    bytes: StoredBytes,
    tallies: HashMap<SandboxId, SandboxTally>,
    /// The number of sandboxes and images of all teams.
    records: usize,
    timing: Timing,
    /// That of the last measurement that read all turns. Later ones miss removals and expiry.
    whole_timing: Timing,
    /// A task takes the next measurement.
    is_renewed: AtomicBool,
}

pub struct Storage {
    store: Store,
    measuring: KeyedLocks,
    last: parking_lot::Mutex<HashMap<String, Arc<Measurement>>>,
}

pub fn describe_excess(team: &str, excess: impl std::fmt::Display) -> HostError {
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

    /// Fails if a team has reached one of its quotas of bytes.
    pub async fn check(self: &Arc<Self>, team: &TeamInfo) -> Result<()> {
        let (name, quotas) = (&team.name, &team.settings);
        let is_beyond = |last: Arc<Measurement>| {
            last.records > MANY_RECORDS && last.bytes.find_excess(quotas).is_some()
        };
        if quotas.stored_bytes.or(quotas.history_bytes).is_none()
            || (!self.find_last(name).is_some_and(is_beyond)
                && self.estimate(name).await?.find_excess(quotas).is_none())
        {
            return Ok(());
        }
        let bytes = match self.renew_in_background(name, true) {
            Some(bytes) => bytes,
            None => self.measure(name).await?,
        };
        let excess = bytes.find_excess(quotas);
        excess.map_or(Ok(()), |excess| Err(describe_excess(name, excess)))
    }

    /// Returns a recent measurement, which may still include removed turns and checkpoints.
    pub(crate) async fn estimate(self: &Arc<Self>, team: &str) -> Result<StoredBytes> {
        if let Some(bytes) = self.renew_in_background(team, false) {
            return Ok(bytes);
        }
        let _alone = self.measuring.lock(team).await;
        let last = self.find_last(team);
        match last.filter(|last| last.whole_timing.ended.elapsed() < MAX_TALLY_AGE) {
            Some(last) if last.timing.is_recent(MAX_AGE) => Ok(last.bytes),
            last => self.read_bytes(team, last).await,
        }
    }

    /// Measures now. It reads all turns again, unless that is slow and has just been done.
    pub async fn measure(&self, team: &str) -> Result<StoredBytes> {
        let _alone = self.measuring.lock(team).await;
        let last = self.find_last(team);
        let is_spared = |whole: Timing| whole.duration > SLOW && whole.is_recent(MAX_TALLY_AGE);
        let last = last.filter(|last| is_spared(last.whole_timing));
        self.read_bytes(team, last).await
    }

    /// In a large domain, returns the last measurement, and begins the next one if that is due.
    fn renew_in_background(self: &Arc<Self>, team: &str, reads_all: bool) -> Option<StoredBytes> {
        let last = self
            .find_last(team)
            .filter(|last| last.records > MANY_RECORDS)?;
        let bytes = last.bytes;
        if !last.timing.is_recent(MAX_TALLY_AGE) && !last.is_renewed.swap(true, Relaxed) {
            let (storage, team) = (self.clone(), team.to_owned());
            tasks::spawn(async move {
                let _alone = storage.measuring.lock(&team).await;
                let is_young = last.whole_timing.ended.elapsed() < MAX_TALLY_AGE;
                let base = (is_young && !reads_all).then(|| last.clone());
                if let Err(error) = storage.read_bytes(&team, base).await {
                    tracing::warn!(team, %error, "cannot measure the stored bytes of a team");
                    last.is_renewed.store(false, Relaxed);
                }
            });
        }
        Some(bytes)
    }

    fn find_last(&self, team: &str) -> Option<Arc<Measurement>> {
        self.last.lock().get(team).cloned()
    }

    /// Reads the turns that follow the measurement `last`, or all.
    async fn read_bytes(&self, team: &str, last: Option<Arc<Measurement>>) -> Result<StoredBytes> {
        let (since, client) = (Instant::now(), &self.store.client);
        let (images, mut sandboxes) = tokio::try_join!(client.images(), client.sandboxes())?;
        let (mut bytes, mut tallies) = (StoredBytes::default(), HashMap::new());
        let records = images.len() + sandboxes.len();
        for (key, sealed) in images {
            if find_image_team(unqualify_image_name(&key)) == Some(team)
                && let Some(image) = self.store.open_record::<ImageInfo>(&key, &sealed)?
            {
                bytes.stored_bytes += image.bytes.max(MIN_BYTES);
            } else if find_volume_name(&key).and_then(find_team) == Some(team)
                && let Some(volume) = self.store.open_record::<VolumeRecord>(&key, &sealed)?
            {
                // The files of a volume count with the checkpoint of its writer.
                let writer = volume.writer.map(|writer| writer.id);
                let has_writer = writer.is_some_and(|id| sandboxes.iter().any(|s| s.id == id));
                let own = if has_writer { 0 } else { volume.saved.bytes };
                bytes.stored_bytes = bytes.stored_bytes.saturating_add(own.max(MIN_BYTES));
            }
        }
        sandboxes.retain(|sandbox| find_team(&sandbox.name) == Some(team));
        for batch in sandboxes.chunks(LOOKUPS) {
            let updates = batch.iter().map(|sandbox| {
                let known = last.as_ref().and_then(|last| last.tallies.get(&sandbox.id));
                (known.copied().unwrap_or_default()).catch_up(&self.store, sandbox)
            });
            for (sandbox, tally) in batch.iter().zip(try_join_all(updates).await?) {
                if let Some(tally) = tally {
                    bytes.add_sandbox(&tally);
                    tallies.insert(sandbox.id, tally);
                }
            }
        }
        let timing = Timing::since(since);
        let now = Measurement {
            bytes,
            tallies,
            records,
            is_renewed: AtomicBool::new(false),
            timing,
            whole_timing: last.map_or(timing, |last| last.whole_timing),
        };
        self.last.lock().insert(team.to_owned(), Arc::new(now));
        Ok(bytes)
    }
}
