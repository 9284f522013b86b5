//! The end of a turn: observe, decide, capture, commit, remember.
//!
//! [`Turns::end_turn`] runs the steps. The instance's capturer observes, captures and remembers.
//! [`control`] decides by the rules in `scheduler/core`, and [`record`] and [`commit`] follow.
//! [`interval`] ends turns while a long command runs, and [`idle`] while none does.
//! [`background`] finds the work that has ended meanwhile.
//! [`deferred`] puts the checkpoint after the result. [`space`] makes turns wait for a collection.
//! The other callers are `operations/` and `agent/`.

mod background;
mod change;
pub mod command;
pub mod commit;
mod connections;
mod control;
pub mod deferred;
pub(crate) mod idle;
pub mod interval;
pub mod oom_kills;
mod pause;
pub mod record;
mod space;

use std::time::{Duration, Instant};

use tidepool_proto::TurnNo;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{Evidence, ExecResult};

use crate::backend::capturer::{Capture, CaptureRequest};
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::error::{HostError, Obstacle, Result};
use crate::sandbox::hooks::{Hook, run_hook};
use crate::sandbox::lost_time::estimate_saving;
use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::output::CommandOutput;
use crate::store::transfer::{Upload, Uploaded};
use crate::turn::command::FinishedCommand;
use crate::turn::connections::find_connection;
use crate::turn::control::{CallsOfCapture, EndingTurn};
use crate::turn::oom_kills::{note_oom_kills, refuse_if_harmed};
use crate::turn::record::{EndOfCommand, NewTurn};
use crate::turn::space::{free_space_for_turn, note_refusal, slow_down_writer};

/// How often a turn is captured again after it has met an [`Obstacle`].
const SECOND_ATTEMPTS: usize = 3;
/// The times of files may lag behind the wall clock by one tick.
const TICK: Duration = Duration::from_millis(10);
/// A commit that waits this much too long shows that the store has slowed the capture down too.
const SLOW_COMMIT: Duration = Duration::from_millis(200);

/// Takes and commits the turns of one sandbox.
#[derive(Clone, Copy)]
pub struct Turns<'a> {
    host: &'a HostContext,
    sandbox: &'a Sandbox,
}

impl Sandbox {
    pub fn turns<'a>(&'a self, host: &'a HostContext) -> Turns<'a> {
        Turns {
            host,
            sandbox: self,
        }
    }
}

impl Turns<'_> {
    /// Ends a turn. Afterwards its record, and its checkpoint if it needs one, are committed.
    ///
    /// With `boundary`, agents get answers again right after the capture, before the commit.
    #[tracing::instrument(
        name = "turn", level = "debug", skip_all, fields(sandbox = %self.sandbox.id)
    )]
    pub async fn end_turn(
        self,
        state: &mut TurnState,
        command: FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<TurnInfo> {
        let had_image = state.has_process_image();
        let mut ended = self.try_end_turn(state, &command, boundary).await;
        if ended.as_ref().is_err_and(HostError::is_for_begun_call) {
            return ended;
        }
        for _ in 0..SECOND_ATTEMPTS {
            let Some(obstacle) = find_obstacle(&ended, state) else {
                break;
            };
            let name = &self.sandbox.record.name;
            tracing::info!(sandbox = %name, ?obstacle, "capturing a turn again");
            state.forget_observations();
            let may_improve =
                obstacle != Obstacle::DiskFull || free_space_for_turn(self.host).await;
            ended = self.try_end_turn(state, &command, None).await;
            if !may_improve {
                break;
            }
        }
        if let Err(e) = &ended {
            tracing::warn!(sandbox = %self.sandbox.record.name, error = %e, "cannot commit a turn");
            self.sandbox.metrics().count_failed_turn();
            state.forget_observations();
        }
        note_refusal(self.host, &ended);
        self.sandbox.notices.lock().capture_error = ended.as_ref().err().map(|e| e.message.clone());
        if let Ok(turn) = &ended {
            self.sandbox.notices.lock().lacks_processes =
                turn.evidence.lacks_processes().map(String::from);
        }
        self.sandbox.publish(state);
        self.sandbox.turn_ended.notify_one();
        if let Ok(turn) = &ended {
            if state.has_process_image() || turn.evidence.lacks_processes().is_some() {
                self.sandbox.log_keeper.save_soon();
            } else if had_image {
                // The next restore starts a new init, which lacks the log of the ended processes.
                self.sandbox.log(self.host).save(state).await;
            }
            slow_down_writer(self.host, turn.stats.sent_bytes).await;
        }
        ended.map_err(|e| self.sandbox.explain_failure(state, e))
    }

    async fn try_end_turn(
        self,
        state: &mut TurnState,
        command: &FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<TurnInfo> {
        self.refresh(state).await?;
        match command.end {
            Some(_) => self.sandbox.collect_for_result(self.host, state).await?,
            None => self.sandbox.collect_incidents(self.host, state).await?,
        }
        let end = EndOfCommand {
            at: Instant::now(),
            ms: now_ms(),
        };
        let number = TurnNo(state.turn.0 + 1);
        let previous = state.previous.as_ref();
        let Some(running) = state.running.as_mut() else {
            return Err(self.sandbox.describe_absence());
        };

        let unseen_from = running.find_unseen_answer(self.host).await?;
        run_hook(self.sandbox, running, Hook::BeforeCheckpoint).await;
        // Before a freeze, so that programs can still read the responses to their writes.
        let hold = match running.ledger() {
            Some(ledger) => Some(ledger.hold_writes().await),
            None => None,
        };
        if command.is_last {
            self.freeze_until_end(running, command.yields_to_call)
                .await?;
        }
        let upload = self.begin_upload(&command.priority);
        let ending = EndingTurn {
            host: self.host,
            sandbox: self.sandbox,
            local: &running.local,
            jobs: &running.jobs,
            are_jobs_unlisted: running.are_jobs_unlisted,
            boundary,
            calls: (running.proxy.as_ref()).map(|proxy| CallsOfCapture::begin(&proxy.calls)),
        };
        let request = CaptureRequest {
            turn: &ending,
            upload: &upload,
            priority: &command.priority,
            previous,
            // A resumable agent resumes from files that the rules may ignore.
            rules: (!command.is_files_only).then(|| self.sandbox.rules()),
            is_whole: command.is_whole,
            processes: ending.choose_demand(command),
            untouched: ending.choose_for_untouched(command),
        };
        let capture = running.capturer.capture(&request).await;
        for queued in command.priority.take_queued_times() {
            self.sandbox.lost_time.lock().note_stall(queued);
        }
        let calls = ending.calls.map_or_else(Vec::new, |own| own.list_names());
        let ledger = hold.map(|hold| hold.mark.clone()).unwrap_or_default();
        let output = command.output.clone();
        let (mut capture, result, uploaded) = self.finish_upload(upload, capture, output).await?;
        running.capturer.allow_commit(&capture).await?;
        running.instance.retry_memory_limit().await;
        // Nobody reads the turn of an interval: the end of its command tells of these calls.
        if (command.must_commit || running.proxy.is_some())
            && let Some(cut) = running.instance.take_cut_calls()
        {
            let line = Evidence::describe_cut_calls(&cut);
            capture.happened.insert(0, line);
        }
        if refuse_if_harmed(self.host, self.sandbox, running)? {
            let kill = Disturbance::MemoryKill.judge();
            (self.sandbox).note_incident_of(self.host, running, state.turn, kill);
        }
        let oom_kills = note_oom_kills(self.host, self.sandbox, running);
        capture.happened.splice(..0, oom_kills);

        let connection = find_connection(running, &capture).await;
        let page = (running.book.lock()).write_page(number, command.end.as_ref());
        let turn = NewTurn {
            page: &page,
            sandbox: self.sandbox,
            running,
            epoch: state.epoch,
            number,
            previous,
            end,
            unseen_from,
            ledger,
            connection,
            calls,
            divergence: state.untold_divergence.as_deref(),
            capture: &capture,
        };
        let chunks = uploaded.names.len();
        let committed = turn.commit(self.host, command, result, uploaded).await?;
        if committed.delay >= SLOW_COMMIT {
            let saving = estimate_saving(committed.info.stats.captured_bytes, chunks);
            let ordinary = saving + capture.frozen_for;
            self.sandbox
                .note_stall(end.at.elapsed().saturating_sub(ordinary));
        }

        if capture.dumped {
            running.jobs.mark_dumped();
        } else if capture.processes.is_none() {
            running.jobs.mark_dropped();
        }
        self.sandbox.order().set_kept_dump(capture.kept_dump_at);
        running.capturer.remember(committed.ignored_chunks).await?;
        let work = running.capturer.take_captured_work();
        let changed_from_ms = find_capture_instant(&capture, end);
        (running.unsaved_work).note_capture(work, !command.is_unasked, changed_from_ms);
        if let Some(proxy) = &running.proxy {
            proxy.journal.set_unseen_from(unseen_from);
        }
        self.sandbox.note_committed_page(running, number, &page);
        (state.turn, state.unsaved) = (number, None);
        if committed.info.status.is_some() {
            state.untold_divergence = None;
        }
        if let Some(checkpoint) = committed.checkpoint {
            state.previous = Some((checkpoint.id, checkpoint.manifest));
        }
        Ok(committed.info)
    }

    /// Adds the command's output to the upload of a capture, and waits until all of it is durable.
    async fn finish_upload(
        self,
        upload: Upload,
        capture: Result<Capture>,
        output: Option<CommandOutput>,
    ) -> Result<(Capture, Option<ExecResult>, Uploaded)> {
        let mut wait = self.sandbox.begin_store_wait();
        let result = match output.filter(|_| capture.is_ok()) {
            Some(output) => {
                wait.allow(estimate_saving(
                    output.stdout.end() + output.stderr.end(),
                    0,
                ));
                Some(output.journal(&self.host.store.key, &upload).await)
            }
            None => None,
        };
        // Check the upload first: a failed send also fails the capture, but only the upload has the
        // cause.
        let uploaded = upload.finish().await?;
        wait.allow(estimate_saving(uploaded.sent.bytes, uploaded.names.len()));
        Ok((capture?, result.transpose()?, uploaded))
    }

    /// Opens an upload that takes no more than the sandbox's share of a nearly full disk.
    pub fn begin_upload(self, priority: &Priority) -> Upload {
        // Without store addresses, the store runs in this process and fills this host's disk.
        let is_embedded = self.host.config.store.is_empty();
        let share = is_embedded.then(|| {
            self.host
                .disks
                .space
                .begin_turn(self.sandbox.taken_disk_space())
        });
        let mut upload = self.host.store.upload(share, priority.clone());
        // A host that is alone with its own store has no network to cross.
        if !is_embedded || self.host.lease.is_some() {
            upload.skip_small_pin();
        }
        upload
    }

    /// Asks the store for the newest turn if a commit failed before: the store may have it all the
    /// same.
    pub async fn refresh(self, state: &mut TurnState) -> Result<()> {
        if !state.stale {
            return Ok(());
        }
        let _wait = self.sandbox.begin_store_wait();
        if let Some((checkpoint, manifest, turn)) = self.host.store.head(self.sandbox.id).await? {
            state.previous = Some((checkpoint, manifest));
            state.turn = turn;
        }
        state.stale = false;
        Ok(())
    }
}

/// Returns the obstacle of a failed turn, if another attempt can do no harm.
fn find_obstacle(ended: &Result<TurnInfo>, state: &TurnState) -> Option<Obstacle> {
    // An agent gets responses again after the first capture, so a second could hold half of one.
    let has_no_agent = state.running.as_ref()?.proxy.is_none();
    ended.as_ref().err()?.obstacle.filter(|_| has_no_agent)
}

/// Returns a time before all changes of files that a capture lacks.
fn find_capture_instant(capture: &Capture, end: EndOfCommand) -> u64 {
    // Nothing changes during a freeze, so the command's own last writes lie before its middle.
    let instant = match capture.frozen_for {
        Duration::ZERO => Duration::ZERO,
        frozen => (capture.captured_at - end.at).saturating_sub(frozen / 2),
    };
    (end.ms + instant.as_millis() as u64).saturating_sub(TICK.as_millis() as u64)
}
