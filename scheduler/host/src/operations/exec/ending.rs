//! Ends the turn of a command: with its checkpoint, or with its result first if the sandbox's
//! durability and the command allow that. `Exec::run` calls this.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::TurnNo;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::api::{
    END_WITH_STREAMS, ExecEvent, ExecRequest, Incident, IncidentKind, ResultDurability,
    SandboxState, TurnInfo,
};
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{ExitStatus, MAX_RERUN};
use tidepool_runtime::SandboxError;
use tidepool_scheduler_core::incident_book::CommandEnd;
use tokio::sync::{mpsc, oneshot};

use super::inherited::name_command;
use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::sandbox::commands::is_of_ssh;
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::members::INIT_TIME;
use crate::sandbox::open_jobs::JobTroubles;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::store::output::CommandOutput;
use crate::turn::command::FinishedCommand;
use crate::turn::deferred::Rerun;
use crate::turn::oom_kills::is_harmed_by_shortage;

/// A longer command waits for its checkpoint: a restore would take that long again.
const MAX_RERUN_MS: u64 = 30_000;
/// Init reports no shorter freeze, so a shorter command need not ask.
const LONG_FREEZE_MS: u64 = 1000;

/// A command that has ended, and has no turn yet.
pub(super) struct EndedCommand {
    pub(super) host: Arc<Host>,
    pub(super) sandbox: Arc<Sandbox>,
    pub(super) copy: SandboxCopy,
    pub(super) request: ExecRequest,
    /// The command line, for people.
    pub(super) description: String,
    pub(super) started_ms: u64,
    /// The newest turn at its start. `None` if this request did not start a program.
    pub(super) began_after: Option<TurnNo>,
    /// The count of the sandbox's calls to a model at its start.
    pub(super) calls_before: u64,
    /// Closed when the client is gone.
    pub(super) client: mpsc::WeakSender<ExecEvent>,
    /// The time for which the client has not taken the output.
    pub(super) client_wait: Duration,
}

impl EndedCommand {
    /// Returns once the result is committed. A checkpoint that follows goes on in its own task.
    pub(super) async fn end_turn(self, output: CommandOutput) -> Result<TurnInfo> {
        let (tell, told) = oneshot::channel();
        tasks::spawn(self.commit_and_tell(output, tell));
        told.await.map_err(HostError::caused_by)?
    }

    async fn commit_and_tell(
        mut self,
        output: CommandOutput,
        tell: oneshot::Sender<Result<TurnInfo>>,
    ) {
        let (ended_at, sandbox) = (Instant::now(), self.sandbox.clone());
        if output.status == ExitStatus::TimedOut {
            sandbox.sent_calls.dismiss();
        }
        let was_killed = !matches!(output.status, ExitStatus::Code(_));
        if let Some(calls) = sandbox.call_watch().filter(|_| was_killed) {
            calls.note_kill();
        }
        let mut guard = sandbox.begin_turn_of_result().await;
        if let Some(next) = sandbox.joined_epochs.find_successor(&self.copy, &guard) {
            self.copy = next;
        }
        sandbox.note_wait(&self.host, ended_at.elapsed());
        let mut turn = self.commit_result(&mut guard, output).await;
        sandbox.note_wait(&self.host, ended_at.elapsed());
        // The record was written before its commit could be slow.
        if let Ok(turn) = &mut turn
            && let Some(late) = guard.list_unreported().find(IncidentKind::TimeLost)
        {
            turn.mask.add_to_mask([late]);
            turn.add_incident(late.clone());
        }
        self.sandbox.metrics().count_delay(ended_at.elapsed());
        if !turn.as_ref().is_ok_and(|turn| turn.checkpoint_follows) {
            drop(guard);
            if turn.is_ok() {
                self.forget_job().await;
            }
            let _ = tell.send(turn);
            return;
        }
        // The guard stays, so that no command starts before the checkpoint.
        let _ = tell.send(turn);
        tokio::select! {
            () = self.forget_job() => {}
            _ = self.host.wait_for_lost_lease() => return,
        }
        let TurnGuard { state, boundary } = &mut guard;
        let saved = (self.sandbox)
            .turns(&self.host)
            .take_deferred_checkpoint(state, Some(boundary));
        // The sandbox's `capture_error` shows a failure, and the next command tries again.
        let _ = saved.await;
    }

    async fn commit_result(
        &self,
        guard: &mut TurnGuard<'_>,
        output: CommandOutput,
    ) -> Result<TurnInfo> {
        let (sandbox, host, key) = (&self.sandbox, &self.host, &self.request.key);
        let TurnGuard { state, boundary } = guard;
        let is_own = |running: &&RunningSandbox| running.instance.is_same(&*self.copy.instance);
        let running = state.running.as_ref().filter(is_own);
        running.ok_or_else(|| sandbox.explain_end(&self.copy, self.started_ms))?;
        // Its job is still open, so that a retry finds the job after a failure.
        // A result that comes before its checkpoint passes no other look.
        if self.may_have_been_frozen() || !sandbox.record.durability.is_default() {
            sandbox.collect_for_result(host, state).await?;
        }
        let newest = state.turn;
        let running = sandbox.running_here(state)?;
        // A command without a program has no job.
        let troubles = running.jobs.remove(key).unwrap_or_else(|| JobTroubles {
            began: running.book.lock().place_bookmark(),
            ..JobTroubles::default()
        });
        let has_succeeded = output.status == ExitStatus::Code(0);
        let ledger = (running.ledger()).inspect(|ledger| ledger.end_command(key, has_succeeded));
        let mut end = CommandEnd {
            began: troubles.began,
            ..CommandEnd::default()
        };
        for incident in self.list_own_incidents(&troubles, &output).await {
            if incident.masked {
                sandbox.note_incident_of(host, running, newest, incident);
            } else {
                end.own.add(incident);
            }
        }
        end.is_read = self.has_reader();
        let is_agent = self.may_be_agent(running);
        let name =
            (is_agent || self.has_left_its_caller()).then(|| name_command(host, &self.request));
        let incidents = running.book.lock().list_for_result(&end);
        let freeze = incidents.find(IncidentKind::HostFreeze).cloned();
        let freeze = freeze.filter(|own| !own.masked);
        let code = output.status.shell_code();
        let rerun = self
            .plan_rerun(state, &output)
            .filter(|_| incidents.is_empty());
        let command = FinishedCommand {
            started_ms: self.started_ms,
            end: Some(end),
            output: Some(output),
            name,
            is_agent,
            ..FinishedCommand::of_command(key.clone(), self.description.clone())
        };
        let ended = match rerun {
            Some(rerun) => {
                sandbox
                    .turns(host)
                    .journal_result(state, command, rerun)
                    .await
            }
            None => {
                sandbox
                    .turns(host)
                    .end_turn(state, command, Some(boundary))
                    .await
            }
        };
        if let (Ok(turn), Some(ledger)) = (&ended, ledger) {
            ledger.notes.mark_told(&turn.egress);
        }
        if let Some(freeze) = freeze.filter(|_| ended.is_ok()) {
            host.events.note(sandbox.describe_incident(&freeze));
        }
        // After a failed commit, open the job again. Later checkpoints then keep its result for a
        // retry, if this host can dump init.
        if ended.is_err()
            && (host.backends.choose(&sandbox.record.spec)).is_ok_and(|b| b.can_save_processes())
            && let Some(running) = &mut state.running
        {
            running.jobs.reopen(key.clone(), troubles);
        }
        ended.context(format!(
            "the command ended with status {code}, but its turn could not be committed"
        ))
    }

    fn may_have_been_frozen(&self) -> bool {
        now_ms().saturating_sub(self.started_ms) >= LONG_FREEZE_MS || self.began_after.is_none()
    }

    /// Lists the incidents that only this command's job tells of. The caller has begun the turn.
    async fn list_own_incidents(
        &self,
        troubles: &JobTroubles,
        output: &CommandOutput,
    ) -> Vec<Incident> {
        let mut found = Vec::new();
        // A reader of a background command may come late by its own choice.
        if output.has_gap() && !self.request.background {
            found.push(Disturbance::LostOutput.judge());
        }
        let limit = self.host.config.limit_lost_time();
        let (mut frozen_ms, mut is_init_old) = (troubles.frozen_ms, false);
        if self.may_have_been_frozen() && self.sandbox.state() != SandboxState::Paused {
            let (init, key) = (&self.copy.init, &self.request.key);
            let asked = async { tokio::join!(init.read_freezes(key), init.read_longest_hold(key)) };
            if let Ok((sum_ms, hold_ms)) = tokio::time::timeout(INIT_TIME, asked).await {
                frozen_ms = frozen_ms.max(sum_ms.ok().filter(|ms| *ms > 0));
                is_init_old = matches!(hold_ms, Err(SandboxError::Refused { .. }));
                let hold = Duration::from_millis(hold_ms.unwrap_or(0));
                let time = hold.saturating_sub(self.client_wait);
                let by_host = Disturbance::Freeze { time, limit };
                found.extend(Some(by_host.judge()).filter(|own| own.masked));
            }
        }
        // An init of 0.6 knows only the sum of a job's freezes.
        let describe = |time| match is_init_old {
            true => Disturbance::Freeze { time, limit },
            false => Disturbance::FreezesOfCommand(time),
        };
        found.extend(frozen_ms.map(|ms| describe(Duration::from_millis(ms)).judge()));
        found
    }

    /// Returns whether the command may have asked a model. Another host or an earlier daemon may
    /// have seen the calls of a job that this request has not started.
    fn may_be_agent(&self, running: &RunningSandbox) -> bool {
        let has_seen_calls = self.sandbox.sent_calls.count_sent() != self.calls_before;
        running.proxy.is_some()
            && (has_seen_calls || self.began_after.is_none())
            && self.may_be_followed()
    }

    /// Returns whether it is a background command. Python's `exec` with input only looks like one:
    /// its caller stays until the end.
    fn has_left_its_caller(&self) -> bool {
        let has_caller = self.request.stdin && self.began_after.is_some() && self.is_listening();
        self.request.background && !has_caller && self.may_be_followed()
    }

    /// The file tool, `tidepool ssh` and the E2B gateway send no key of a parent to its fork.
    fn may_be_followed(&self) -> bool {
        let is_of_gateway = self.request.env.iter().any(|own| own == END_WITH_STREAMS);
        !(is_of_gateway || is_file_tool(&self.request) || is_of_ssh(&self.request.key))
    }

    fn is_listening(&self) -> bool {
        self.client.upgrade().is_some_and(|tx| !tx.is_closed())
    }

    /// Returns whether a caller is going to read the incidents in the result.
    fn has_reader(&self) -> bool {
        self.is_listening() && !self.request.background && !is_file_tool(&self.request)
    }

    /// Encodes the command for a restore. Returns `None` if its result has to wait for the
    /// checkpoint.
    fn plan_rerun(&self, state: &TurnState, output: &CommandOutput) -> Option<Vec<u8>> {
        let running = state.running.as_ref()?;
        // A failed turn forgets the files, and leaves effects that no checkpoint has.
        let began_at_checkpoint = self.began_after == Some(state.turn)
            && running.capturer.knows_files()
            && running.jobs.are_dumped();
        let ended_by_itself = matches!(output.status, ExitStatus::Code(_))
            && now_ms().saturating_sub(self.started_ms) <= MAX_RERUN_MS;
        let may_defer = self.sandbox.record.durability == ResultDurability::Journaled
            && began_at_checkpoint
            && ended_by_itself
            && is_repeatable(&self.request)
            && !output.truncated()
            && state.untold_divergence.is_none()
            && !is_harmed_by_shortage(&self.host, running);
        let rerun = may_defer.then(|| Rerun {
            request: self.request.clone(),
            epoch: state.epoch,
        })?;
        let encoded = serde_json::to_vec(&rerun).expect("a request has only text keys");
        (encoded.len() <= MAX_RERUN).then_some(encoded)
    }

    async fn forget_job(&self) {
        let key = &self.request.key;
        if let Err(e) = self.copy.init.forget(key).await {
            // Harmless: the job only takes memory in init, and the journal now answers for the key.
            tracing::debug!(key, error = %e, "a finished job stays with init");
        }
    }
}

/// Returns whether a request holds all that its command depends on, and its output can be compared.
fn is_repeatable(request: &ExecRequest) -> bool {
    let has_input = request.stdin || request.tty.is_some();
    // The file tool prints times.
    !(has_input || is_file_tool(request) || request.background || request.resume.is_some())
}

pub(super) fn is_file_tool(request: &ExecRequest) -> bool {
    request.argv.iter().take(FILE_TOOL.len()).eq(FILE_TOOL)
}

/// Returns whether a command is the listener of `ssh -R`, or an SFTP server.
pub(super) fn is_ssh_helper(request: &ExecRequest) -> bool {
    is_file_tool(request) && request.stdin && is_of_ssh(&request.key)
}
