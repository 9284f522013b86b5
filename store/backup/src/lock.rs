//! The right to add and delete backups at a location.
//!
//! A host writes an object into `locks/` and then lists that folder. Of two hosts, at least the
//! later one sees the other and gives up. This needs no conditional writes of the server.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::ErrorKind;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::bucket::{Bucket, Object};
use crate::error::{BackupError, Result};

const FOLDER: &str = "locks";
const CONTENT: Bytes = Bytes::from_static(b"A host of Tidepool changes these backups.\n");
const RENEWAL: Duration = Duration::from_secs(30);
/// The holder begins no change later than this after its last renewal.
const VALID: Duration = Duration::from_secs(4 * 60);
/// It waits this long for a change.
const CHANGE_TIME: Duration = Duration::from_secs(2 * 60);
/// Other hosts ignore a lock of this age.
const STALE: Duration = Duration::from_secs(10 * 60);

/// A held lock. Dropping it releases it in the background.
pub struct Lock {
    /// The start of the last renewal that succeeded. This clock also runs while the machine sleeps.
    renewed: Arc<Mutex<SystemTime>>,
    stop: oneshot::Sender<()>,
    keeper: JoinHandle<()>,
}

impl Lock {
    /// Takes the lock. `owner` must not hold it twice: it takes over the lock of its earlier runs.
    pub(crate) async fn acquire(bucket: &Bucket, owner: &str) -> Result<Self> {
        let name = format!("{FOLDER}/{owner}");
        let renewed = Arc::new(Mutex::new(SystemTime::now()));
        bucket.write(&name, CONTENT).await?;
        let (stop, stopped) = oneshot::channel();
        let keeper = keep_lock(bucket.clone(), name, renewed.clone(), stopped);
        let lock = Self {
            renewed,
            stop,
            keeper: tasks::spawn(keeper),
        };
        let locks = bucket.list(FOLDER).await;
        match locks.and_then(|locks| check_alone(&locks, owner)) {
            Ok(()) => Ok(lock),
            Err(e) => {
                lock.release().await;
                Err(e)
            }
        }
    }

    /// Makes a change that is safe only while no other host has the lock.
    pub(crate) async fn guard(&self, change: impl Future<Output = Result<()>>) -> Result<()> {
        if is_valid(&self.renewed)
            && let Ok(changed) = tokio::time::timeout(CHANGE_TIME, change).await
        {
            return changed;
        }
        let text = "the location of the backups did not respond for minutes; try again";
        Err(BackupError::new(ErrorKind::Unavailable, text))
    }

    pub async fn release(self) {
        drop(self.stop);
        let _ = self.keeper.await;
    }
}

fn is_valid(renewed: &Mutex<SystemTime>) -> bool {
    renewed.lock().elapsed().is_ok_and(|age| age < VALID)
}

/// Renews a lock until it is released, then deletes it. A lock that has lapsed stays lapsed.
async fn keep_lock(
    bucket: Bucket,
    name: String,
    renewed: Arc<Mutex<SystemTime>>,
    mut stopped: oneshot::Receiver<()>,
) {
    while tokio::time::timeout(RENEWAL, &mut stopped).await.is_err() {
        let began = SystemTime::now();
        if bucket.write(&name, CONTENT).await.is_ok() && is_valid(&renewed) {
            *renewed.lock() = began;
        }
    }
    if let Err(e) = bucket.delete(&name).await {
        tracing::warn!(error = %e, "cannot release the lock of the backups");
    }
}

/// Compares the times of the server with each other, so the clocks of hosts do not matter.
fn check_alone(locks: &[Object], owner: &str) -> Result<()> {
    let Some(own) = locks.iter().find(|lock| lock.name == owner) else {
        let text = "the server does not list an object that was just written; backups need that";
        return Err(BackupError::new(ErrorKind::Unavailable, text));
    };
    let is_held = |lock: &&Object| {
        let age = Duration::from_millis(own.modified_ms.abs_diff(lock.modified_ms));
        lock.name != owner && age < STALE
    };
    let Some(other) = locks.iter().find(is_held) else {
        return Ok(());
    };
    let text = format!(
        "host {:.8} is changing these backups; try again later. The lock of a dead host ends after \
         {} minutes",
        other.name,
        STALE.as_secs() / 60
    );
    Err(BackupError::new(ErrorKind::Conflict, text))
}
