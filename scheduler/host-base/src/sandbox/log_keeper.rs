//! Copies the log of a sandbox's init to the store, where it outlasts the processes. Turns and the
//! ends of instances call this. See `docs/design/97-logs-and-resizing.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use tidepool_proto::{Epoch, ErrorReason};
use tidepool_runtime::{ErrorKind as InitErrorKind, LogPiece, SandboxError};
use tokio::sync::{Mutex, Notify};

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::key::{FILE_JOB_PREFIX, SERVICE_JOB};
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::store::log_rows::Segment;

/// Turns within this time share one save.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// Neither init nor the store may hold up a turn or a stop for longer.
const STEP_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct LogKeeper {
    /// The newest segment, as this host has read or written it in that epoch.
    newest: Mutex<Option<(Epoch, Segment)>>,
    /// The store has all pieces up to this time.
    saved_us: AtomicU64,
    due: Notify,
}

impl LogKeeper {
    pub(crate) fn save_soon(&self) {
        self.due.notify_one();
    }

    /// Frees the memory of the newest segment, once the sandbox has left this host.
    pub(crate) fn forget_segment(&self) {
        if let Ok(mut known) = self.newest.try_lock() {
            *known = None;
        }
    }
}

/// Reads and saves the log of one sandbox.
#[derive(Clone, Copy)]
pub struct SandboxLog<'a> {
    pub(super) host: &'a HostContext,
    pub(super) sandbox: &'a Sandbox,
}

/// Saves the log soon after each request for that, until the task is aborted.
pub(crate) async fn keep_saving_log(host: Arc<HostContext>, sandbox: Arc<Sandbox>) {
    loop {
        sandbox.log_keeper.due.notified().await;
        tokio::time::sleep(SAVE_DELAY).await;
        // The lock keeps the connection to init out of a dump. The write needs none.
        let state = sandbox.lock_turn_state().await;
        let (epoch, pieces) = (state.epoch, sandbox.log(&host).fetch_unsaved(&state).await);
        drop(state);
        sandbox.log(&host).save_pieces(epoch, pieces).await;
    }
}

/// Returns the key under which the log has the output of a service's program.
pub fn name_service_key(service: &str) -> String {
    format!("service:{service}")
}

/// Reads the logs of all containers as one, in which no two pieces have the same time.
async fn read_members_logs(
    running: &RunningSandbox,
    after_us: u64,
) -> Result<Vec<LogPiece>, SandboxError> {
    let services = running.instance.list_members();
    if services.iter().all(|member| member.service.is_none()) {
        return running.init.read_log(after_us).await;
    }
    // A later piece of one service would make the next reading skip earlier ones of the others.
    let until_us = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut pieces = Vec::new();
    for member in services {
        for mut piece in member.init.read_log(after_us).await? {
            if let Some(name) = member.service.as_ref().filter(|_| piece.job == SERVICE_JOB) {
                (piece.job, piece.offset) = (name_service_key(name), None);
            }
            pieces.push(piece);
        }
    }
    pieces.retain(|piece| u128::from(piece.time_us) <= until_us.as_micros());
    pieces.sort_by_key(|piece| piece.time_us);
    let mut last_us = after_us;
    for piece in &mut pieces {
        last_us = piece.time_us.max(last_us + 1);
        piece.time_us = last_us;
    }
    Ok(pieces)
}

impl SandboxLog<'_> {
    /// Saves the log of an instance that is not frozen. A failure loses only lines of the log.
    pub async fn save(self, state: &TurnState) {
        let pieces = self.fetch_unsaved(state).await;
        self.save_pieces(state.epoch, pieces).await;
    }

    /// Reads init's log after a time. Returns `None` for an init of a release without a log.
    pub async fn read_init_log(
        self,
        running: &RunningSandbox,
        after_us: u64,
    ) -> Result<Option<Vec<LogPiece>>> {
        // The init of a fork also has the log of its parent.
        let fork_us =
            (self.sandbox.record.forked_from).map_or(0, |_| self.sandbox.record.created_ms * 1000);
        let read = read_members_logs(running, after_us.max(fork_us));
        let read = tokio::select! {
            read = tokio::time::timeout(STEP_TIME, read) => read.ok(),
            _ = self.host.wait_for_lost_lease() => None,
        };
        let silent = || HostError::unavailable(ErrorReason::Interrupted, "its init did not answer");
        let mut pieces = match read.ok_or_else(silent)? {
            Err(SandboxError::Refused {
                kind: InitErrorKind::Invalid,
                ..
            }) => return Ok(None),
            pieces => pieces?,
        };
        // A hook is no command, but a server that it starts belongs in the log.
        pieces.retain(|piece| piece.offset.is_none() || !piece.job.starts_with(FILE_JOB_PREFIX));
        Ok(Some(pieces))
    }

    async fn fetch_unsaved(self, state: &TurnState) -> Vec<LogPiece> {
        let Some(running) = self.sandbox.find_thawed(state) else {
            return Vec::new();
        };
        let saved_us = self.sandbox.log_keeper.saved_us.load(Relaxed);
        let read = self.read_init_log(running, saved_us).await;
        let read = read.inspect_err(|error| {
            tracing::debug!(sandbox = %self.sandbox.record.name, %error, "cannot read a log");
        });
        read.ok().flatten().unwrap_or_default()
    }

    async fn save_pieces(self, epoch: Epoch, pieces: Vec<LogPiece>) {
        if pieces.is_empty() {
            return;
        }
        let save = async {
            let mut known = self.sandbox.log_keeper.newest.lock().await;
            // Taken out, so that the next save asks the store if this one fails halfway.
            let mut newest = match known.take() {
                Some((of, newest)) if of == epoch => newest,
                _ => self.host.store.read_newest_segment(self.sandbox.id).await?,
            };
            for segment in newest.append(pieces) {
                self.host
                    .store
                    .save_segment((self.sandbox.id, epoch), &segment)
                    .await?;
            }
            self.sandbox
                .log_keeper
                .saved_us
                .store(newest.last_us(), Relaxed);
            *known = Some((epoch, newest));
            Ok::<_, HostError>(())
        };
        let saved = tokio::time::timeout(STEP_TIME, save).await;
        if !matches!(saved, Ok(Ok(()))) {
            tracing::info!(sandbox = %self.sandbox.record.name, ?saved, "cannot save a log");
        }
    }
}
