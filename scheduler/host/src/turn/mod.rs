//! The end of a turn: observe, decide, capture, commit, remember.
//!
//! [`Sandbox::end_turn`] runs the steps. Each step has its own file: [`observe`], the rules in
//! `scheduler/core`, [`capture`] with [`files`] and [`frozen`], [`record`], [`commit`] and
//! [`remember`]. [`interval`] ends turns while a long command runs, and [`idle`] while none does.
//! [`deferred`] puts the checkpoint after the result. [`space`] makes turns wait for a collection.
//! The other callers are `operations/` and `agent/`.

pub(crate) mod capture;
pub(crate) mod command;
pub(crate) mod commit;
pub(crate) mod deferred;
pub(crate) mod files;
pub(crate) mod frozen;
pub(crate) mod idle;
pub(crate) mod interval;
pub(crate) mod observe;
mod pause;
pub(crate) mod record;
mod remember;
mod space;

use std::sync::Arc;
use std::time::Instant;

use tidepool_proto::TurnNo;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::turn::ExecResult;

use crate::clock::now_ms;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::error::{Obstacle, Result};
use crate::sandbox::hooks::Hook;
use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::output::CommandOutput;
use crate::store::transfer::{Upload, Uploaded};
use crate::turn::capture::Capture;
use crate::turn::command::FinishedCommand;
use crate::turn::files::CaptureContext;
use crate::turn::observe::{note_oom_kills, observe_turn};
use crate::turn::record::{EndOfCommand, NewTurn};
use crate::turn::space::{free_space_for_turn, note_refusal, slow_down_writer};

/// How often a turn is captured again after it has met an [`Obstacle`].
const SECOND_ATTEMPTS: usize = 3;

impl Sandbox {
    /// Ends a turn. Afterwards its record, and its checkpoint if it needs one, are committed.
    ///
    /// With `boundary`, agents get answers again right after the capture, before the commit.
    #[tracing::instrument(name = "turn", level = "debug", skip_all, fields(sandbox = %self.id))]
    pub(crate) async fn end_turn(
        &self,
        host: &Arc<HostContext>,
        state: &mut TurnState,
        command: FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<TurnInfo> {
        let mut ended = self.try_end_turn(host, state, &command, boundary).await;
        for _ in 0..SECOND_ATTEMPTS {
            let Some(obstacle) = find_obstacle(&ended, state) else {
                break;
            };
            tracing::info!(sandbox = %self.record.name, ?obstacle, "capturing a turn again");
            state.forget_observations();
            let may_improve = obstacle == Obstacle::Collected || free_space_for_turn(host).await;
            ended = self.try_end_turn(host, state, &command, None).await;
            if !may_improve {
                break;
            }
        }
        if let Err(e) = &ended {
            tracing::warn!(sandbox = %self.record.name, error = %e, "cannot commit a turn");
            self.metrics().count_failed_turn();
            state.forget_observations();
        }
        note_refusal(host, &ended);
        self.set_capture_error(ended.as_ref().err().map(|e| e.message.clone()));
        if let Ok(turn) = &ended {
            self.set_lacks_processes(turn.evidence.lacks_processes().map(String::from));
        }
        self.publish(state);
        if let Ok(turn) = &ended {
            slow_down_writer(host, turn.stats.sent_bytes).await;
        }
        ended.map_err(|e| self.explain_failure(state, e))
    }

    async fn try_end_turn(
        &self,
        host: &Arc<HostContext>,
        state: &mut TurnState,
        command: &FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<TurnInfo> {
        self.refresh(host, state).await?;
        let end = EndOfCommand {
            at: Instant::now(),
            ms: now_ms(),
        };
        let number = TurnNo(state.turn.0 + 1);
        let previous = state.previous.as_ref();
        let Some(running) = state.running.as_mut() else {
            return Err(self.describe_absence());
        };

        let unseen_from = running.find_unseen_answer(host).await?;
        self.run_hook(&running.init, Hook::BeforeCheckpoint).await;
        // Put back only after the commit: if anything fails before, the next turn reads all files.
        let index = running.index.take();
        let mut observation = observe_turn(host, running).await?;
        let observed_us = end.at.elapsed().as_micros() as u64;

        let upload = self.begin_upload(host, &command.priority);
        let index = running.choose_index(index, &upload, &mut observation, previous);
        let index = index.await?;
        let output = command.output.clone();
        let context = CaptureContext {
            host,
            sandbox: self,
            running,
            command,
            upload: &upload,
            last_index: index.as_ref(),
            boundary,
        };
        let capture = context.capture(observation, previous).await;
        let (mut capture, result, uploaded) = finish_upload(host, upload, capture, output).await?;
        let has_processes = capture.processes.is_some();
        let allowed = host.page_servers.allow_commit(&running.name, has_processes);
        allowed.await?;
        host.runtime.retry_memory_limit(&running.name).await;
        let oom_kills = note_oom_kills(host, self, running);
        capture.observation.happened.splice(..0, oom_kills);

        let turn = NewTurn {
            sandbox: self,
            running,
            epoch: state.epoch,
            number,
            previous,
            end,
            observed_us,
            unseen_from,
            divergence: state.untold_divergence.as_deref(),
            capture: &capture,
        };
        let committed = turn.commit(host, command, result, uploaded).await?;

        running
            .remember(capture, index, committed.ignored_chunks)
            .await?;
        if let Some(proxy) = &running.proxy {
            proxy.journal.set_unseen_from(unseen_from);
        }
        (state.turn, state.unsaved) = (number, None);
        if committed.info.status.is_some() {
            state.untold_divergence = None;
        }
        if let Some(checkpoint) = committed.checkpoint {
            state.previous = Some((checkpoint.id, checkpoint.manifest));
        }
        Ok(committed.info)
    }

    /// Opens an upload that takes no more than the sandbox's share of a nearly full disk.
    pub(crate) fn begin_upload(&self, host: &HostContext, priority: &Priority) -> Upload {
        // Without store addresses, the store runs in this process and fills this host's disk.
        let is_embedded = host.config.store.is_empty();
        let share = is_embedded.then(|| host.disk_space.begin_turn(self.taken_disk_space()));
        host.store.upload(share, priority.clone())
    }

    /// Asks the store for the newest turn if a commit failed before: the store may have it all the
    /// same.
    pub(crate) async fn refresh(&self, host: &HostContext, state: &mut TurnState) -> Result<()> {
        if !state.stale {
            return Ok(());
        }
        if let Some((checkpoint, manifest, turn)) = host.store.head(self.id).await? {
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

/// Adds the command's output to the upload of a capture, and waits until all of it is durable.
async fn finish_upload(
    host: &HostContext,
    upload: Upload,
    capture: Result<Capture>,
    output: Option<CommandOutput>,
) -> Result<(Capture, Option<ExecResult>, Uploaded)> {
    let result = match output.filter(|_| capture.is_ok()) {
        Some(output) => Some(output.journal(&host.store.key, &upload).await),
        None => None,
    };
    // Check the upload first: a failed send also fails the capture, but only the upload has the
    // cause.
    let uploaded = upload.finish().await?;
    Ok((capture?, result.transpose()?, uploaded))
}
