//! Syncs the database's log on a thread of its own, so that the driver answers reads meanwhile.
//! See `docs/design/14-write-batches.md`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_store_raft::BatchNo;

use crate::storage::db::{Db, DbError};

/// The driver stops working when a batch has waited so long for its sync. A node with a hung disk
/// thus falls silent, and the others elect new leaders.
const MAX_WAIT: Duration = Duration::from_millis(400);

/// The last durable batch, or the failure after which no sync can be trusted.
type Progress = Result<BatchNo, DbError>;

struct Log {
    db: Db,
    written: AtomicU64,
    /// Locked during a sync.
    progress: Mutex<Progress>,
}

impl Log {
    /// Makes `wanted` durable, with all batches that are written by then, unless the disk is full.
    fn sync_up_to(&self, wanted: BatchNo) -> Progress {
        let mut progress = self.progress.lock();
        if progress.clone()? < wanted {
            let written = BatchNo(self.written.load(Ordering::SeqCst));
            match self.db.sync_log() {
                // The batch becomes late, so the driver tries again.
                Err(DbError::Full(_)) => {}
                synced => *progress = synced.map(|()| written),
            }
        }
        progress.clone()
    }
}

pub(super) struct LogSyncs {
    log: Arc<Log>,
    /// The batches that are not known to be durable, each with the time of its write.
    pending: VecDeque<(BatchNo, Instant)>,
    thread: Option<(mpsc::Sender<BatchNo>, JoinHandle<()>)>,
}

impl LogSyncs {
    /// Starts the thread, which calls `report` after each sync.
    pub(super) fn start(
        db: Db,
        report: impl Fn(Progress) + Send + 'static,
    ) -> std::io::Result<Self> {
        let log = Arc::new(Log {
            db,
            written: AtomicU64::new(0),
            progress: Mutex::new(Ok(BatchNo(0))),
        });
        let (requests, queue) = mpsc::channel();
        let shared = log.clone();
        let serve = move || {
            let mut reported = Ok(BatchNo(0));
            for wanted in queue {
                let progress = shared.sync_up_to(wanted);
                if progress != reported {
                    reported = progress.clone();
                    report(progress);
                }
            }
        };
        let thread = (std::thread::Builder::new().name("store-syncs".into())).spawn(serve)?;
        Ok(Self {
            log,
            pending: VecDeque::new(),
            thread: Some((requests, thread)),
        })
    }

    pub(super) fn request(&mut self, batch: BatchNo) {
        self.log.written.store(batch.0, Ordering::SeqCst);
        self.pending.push_back((batch, Instant::now()));
        if let Some((requests, _)) = &self.thread {
            let _ = requests.send(batch);
        }
    }

    pub(super) fn note_durable(&mut self, durable: BatchNo) {
        let done = self.pending.partition_point(|(batch, _)| *batch <= durable);
        self.pending.drain(..done);
    }

    /// Blocks until the oldest batch is durable, if that batch has waited too long.
    pub(super) fn wait_if_late(&self) -> Option<Progress> {
        let (batch, written_at) = self.pending.front()?;
        (written_at.elapsed() > MAX_WAIT).then(|| self.log.sync_up_to(*batch))
    }

    /// Blocks until all batches are durable, if any is pending. Returns `None` on a full disk too.
    pub(super) fn wait_for_all(&self) -> Option<Progress> {
        let (batch, _) = self.pending.back()?;
        let progress = self.log.sync_up_to(*batch);
        (!progress.as_ref().is_ok_and(|durable| durable < batch)).then_some(progress)
    }
}

impl Drop for LogSyncs {
    /// The thread must not keep the database open after the node has stopped.
    fn drop(&mut self) {
        if let Some((requests, thread)) = self.thread.take() {
            drop(requests);
            let _ = thread.join();
        }
    }
}
