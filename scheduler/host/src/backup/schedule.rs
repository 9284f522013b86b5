//! Makes a backup whenever the newest one is older than `backup-every`. `daemon/startup.rs` starts
//! the loop.
//!
//! Every host runs it. They agree through the location alone, so none of them is special.

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::ErrorKind;
use tidepool_store_backup::{Lock, Repository};

use super::Backups;
use super::disk::BackupDisk;
use crate::clock::now_ms;
use crate::error::Result;
use crate::events::NewEvent;
use crate::progress::Reporter;

/// The pause after a failure, while another host has the lock, and while there is nothing to save.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// The location is read at least this often, so that the status tells of its loss.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);
/// Hosts wake up at different times, or they would keep each other from the lock.
const MAX_JITTER: Duration = Duration::from_secs(10);

pub(crate) async fn keep_making_backups(backups: Arc<Backups>) {
    let Some(interval) = backups.options().backup_every else {
        return;
    };
    loop {
        let made = make_backup_if_due(&backups, interval).await;
        if let Err(e) = &made {
            tracing::warn!(error = %e, "the scheduled backup failed");
        }
        let failure = made.as_ref().err().map(|e| e.message.clone());
        backups.health.lock().note_failure(failure);
        let pause = made.ok().flatten().unwrap_or(interval.min(RETRY_PAUSE));
        let jitter = (interval / 4).min(MAX_JITTER).mul_f64(rand::random());
        tokio::time::sleep(pause.min(LONGEST_PAUSE) + jitter).await;
    }
}

/// Returns the time until the next backup is due, if that is known.
async fn make_backup_if_due(backups: &Backups, interval: Duration) -> Result<Option<Duration>> {
    let location = backups.choose_location(None)?;
    let repository = backups.open_for_backup(&location).await?;
    if let Some(left) = find_time_left(backups, &repository, interval).await? {
        return Ok(Some(left));
    }
    let access = match backups.lock(&repository).await {
        Err(e) if e.kind == ErrorKind::Conflict => return Ok(None),
        access => access?,
    };
    let made = make_locked_backup(backups, &repository, &access.lock, interval).await;
    access.release().await;
    made.map(|()| None)
}

async fn make_locked_backup(
    backups: &Backups,
    repository: &Repository,
    lock: &Lock,
    interval: Duration,
) -> Result<()> {
    // Another host may have made it since the first look.
    if find_time_left(backups, repository, interval)
        .await?
        .is_none()
    {
        let created = backups.create_locked(repository, lock, Reporter::silent());
        let number = created.await?.backup.number;
        let event = NewEvent::new("backup.created", format!("made backup {number}"));
        (backups.host.events).note(event.with("backup", number).for_operators());
    }
    Ok(())
}

/// Returns `None` if a backup is due.
async fn find_time_left(
    backups: &Backups,
    repository: &Repository,
    interval: Duration,
) -> Result<Option<Duration>> {
    let cluster = backups.read_cluster_id().await?;
    let newest = repository.find_newest(&cluster).await?;
    backups.health.lock().note_newest(newest.clone());
    if let Some(newest) = newest {
        // A backup from the far future must not hold up all others.
        let age = Duration::from_millis(now_ms().abs_diff(newest.created_ms));
        return Ok(interval.checked_sub(age));
    }
    if !repository.has_label() {
        let location = repository.bucket.location();
        backups.run_on_disk(location, BackupDisk::check_new).await?;
    }
    // An empty cluster may be waiting for its restore.
    let all = backups.host.store.client.take_inventory().await?;
    let is_empty = all.sandboxes.is_empty() && all.images.is_empty();
    Ok(is_empty.then_some(interval.min(RETRY_PAUSE)))
}
