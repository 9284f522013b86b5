//! The end of a turn: observe, decide, capture, commit, remember.
//!
//! [`Sandbox::end_turn`] tells the story. Each step has its own file: [`observe`], the rules in
//! `scheduler/core`, [`capture`] with [`frozen`], [`record`] and [`commit`]. Before it comes
//! [`exec`], which runs a command and ends its turn; [`output`] keeps what the command prints. The
//! boundaries of a sandbox follow one another: [`order`]. [`interval`] adds some to long commands.

pub(crate) mod capture;
pub(crate) mod commit;
pub mod exec;
pub(crate) mod frozen;
pub(crate) mod interval;
pub(crate) mod observe;
pub(crate) mod open_jobs;
pub(crate) mod order;
pub(crate) mod output;
pub(crate) mod record;

use std::sync::Arc;
use std::time::Instant;

use tidepool_inspector::FileEffects;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::turn::ExecResult;
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_scheduler_core::engine::Urgency;

use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::host::{Host, now_ms};
use crate::sandbox::hooks::Hook;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::transfer::{Upload, Uploaded};
use crate::turn::capture::{Capture, CaptureContext};
use crate::turn::observe::observe_turn;
use crate::turn::order::Boundary;
use crate::turn::output::CommandOutput;
use crate::turn::record::{EndOfCommand, NewTurn};

/// A command whose turn ends, or a checkpoint that was asked for.
pub(crate) struct FinishedCommand {
    pub(crate) key: String,
    /// The command line, for people.
    pub(crate) command: String,
    pub(crate) started_ms: u64,
    /// None for a checkpoint without a command.
    pub(crate) output: Option<CommandOutput>,
    pub(crate) priority: Priority,
    /// The checkpoint leaves processes out: its agent can resume from files.
    pub(crate) is_files_only: bool,
}

impl FinishedCommand {
    /// Describes a turn without output, whose caller waits.
    pub(crate) fn new(key: String, command: String) -> Self {
        Self {
            key,
            command,
            started_ms: now_ms(),
            output: None,
            priority: Priority::new(Urgency::Waiting),
            is_files_only: false,
        }
    }
}

/// Makes up an idempotency key that begins with `prefix`.
pub(crate) fn generate_key(prefix: &str) -> String {
    format!("{prefix}-{}", hex::encode(rand::random::<[u8; 12]>()))
}

impl Sandbox {
    /// Ends a turn. Afterwards its record, and its checkpoint if it needs one, are committed.
    ///
    /// With `boundary`, agents get answers again right after the capture, before the commit.
    #[tracing::instrument(name = "turn", level = "debug", skip_all, fields(sandbox = %self.id))]
    pub(crate) async fn end_turn(
        &self,
        host: &Arc<Host>,
        state: &mut TurnState,
        command: FinishedCommand,
        boundary: Option<&Boundary>,
    ) -> Result<TurnInfo> {
        let ended = self.try_end_turn(host, state, command, boundary).await;
        if let Err(e) = &ended {
            tracing::warn!(sandbox = %self.record.name, error = %e, "cannot commit a turn");
            self.metrics.count_failed_turn();
            state.forget_observations();
        }
        self.set_capture_error(ended.as_ref().err().map(|e| e.message.clone()));
        self.publish(state, self.info().state);
        ended
    }

    async fn try_end_turn(
        &self,
        host: &Arc<Host>,
        state: &mut TurnState,
        mut command: FinishedCommand,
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
            return Err(HostError::new(
                ErrorKind::Unavailable,
                "the sandbox does not run here",
            ));
        };

        let unseen_from = running.find_unseen_answer(host).await?;
        self.run_hook(&running.init, Hook::BeforeCheckpoint).await;
        // Put back only after the commit: if anything fails before, the next turn reads all files.
        let index = running.index.take();
        let mut observation = observe_turn(host, running).await?;
        let observed_us = end.at.elapsed().as_micros() as u64;
        if index.is_none() {
            let reason = "the last look at the files is not known".into();
            observation.files = FileEffects::Everything { reason };
        }

        let upload = self.begin_upload(host, &command.priority);
        let output = command.output.take();
        let context = CaptureContext {
            host,
            sandbox: self,
            running,
            command: &command,
            upload: &upload,
            last_index: index.as_ref(),
            boundary,
        };
        let capture = context.capture(observation, previous).await;
        let (mut capture, result, uploaded) = finish_upload(host, upload, capture, output).await?;
        let oom_kills = host.note_oom_kills(self, running);
        capture.observation.happened.splice(..0, oom_kills);

        let turn = NewTurn {
            sandbox: self,
            local: &running.local,
            epoch: state.epoch,
            number,
            previous,
            end,
            observed_us,
            unseen_from,
            capture: &capture,
        };
        let committed = turn.commit(host, &command, result, uploaded).await?;

        running
            .remember(capture, index, committed.ignores_files)
            .await?;
        if let Some(proxy) = &running.proxy {
            proxy.journal.set_unseen_from(unseen_from);
        }
        state.turn = number;
        if let Some(checkpoint) = committed.checkpoint {
            state.previous = Some((checkpoint.id, checkpoint.manifest));
        }
        Ok(committed.info)
    }

    /// Opens an upload that takes no more than the sandbox's share of a nearly full disk.
    pub(crate) fn begin_upload(&self, host: &Host, priority: &Priority) -> Upload {
        let is_embedded = host.config.store.is_empty();
        let share = is_embedded.then(|| host.disk_space.begin_turn(&self.taken_disk_space));
        host.transfer.upload(share, priority.clone())
    }

    /// Asks the store for the newest turn if a commit failed before: the store may have it all the
    /// same.
    pub(crate) async fn refresh(&self, host: &Host, state: &mut TurnState) -> Result<()> {
        if !state.stale {
            return Ok(());
        }
        if let Some((checkpoint, manifest, turn)) = host.head(self.id).await? {
            state.previous = Some((checkpoint, manifest));
            state.turn = turn;
        }
        state.stale = false;
        Ok(())
    }
}

/// Adds the command's output to the upload of a capture, and waits until all of it is durable.
async fn finish_upload(
    host: &Host,
    upload: Upload,
    capture: Result<Capture>,
    output: Option<CommandOutput>,
) -> Result<(Capture, Option<ExecResult>, Uploaded)> {
    let result = match output.filter(|_| capture.is_ok()) {
        Some(output) => Some(output.journal(&host.transfer.key, &upload).await),
        None => None,
    };
    // Check the upload first: a failed send also fails the capture, but only the upload has the
    // cause.
    let uploaded = upload.finish().await?;
    Ok((capture?, result.transpose()?, uploaded))
}
