//! Starts a staged checkpoint under a new epoch, and brings the journal up to date.

use tidepool_proto::api::space::UsageKind;
use tidepool_proto::api::*;
use tidepool_proto::turn::{ExecResult, ExitStatus, Output, TurnRecord, Verdict};
use tidepool_proto::turn_notes::TurnNote;
use tidepool_proto::{Epoch, TurnNo};
use tidepool_runtime::Network;
use tidepool_scheduler_core::incident_book::CommandEnd;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use super::incidents::describe_lost_processes;
use super::{Restore, Target};
use crate::backend::Staged;
use crate::error::{Context, Result};
use crate::metrics::METRICS;
use crate::operations::checkpoint::take_checkpoint;
use crate::operations::egress::list_writes_after;
use crate::operations::exec::rerun::rerun_command;
use crate::operations::groups::start_order::finish_restore;
use crate::operations::pause::pause_instance;
use crate::operations::replays::RESTORED;
use crate::sandbox::TurnState;
use crate::sandbox::limits::read_limits;
use crate::sandbox::main_command::{RestoreKind, follow_restore};
use crate::store::head::Head;
use crate::turn::deferred::Rerun;
use crate::turn::record::build_host_record;

const LOST_COMMAND: &str =
    "tidepool: the sandbox was restored without its processes while this command ran\n";

impl Restore<'_> {
    /// Starts a sandbox, of which nothing is left here, from a staged checkpoint. After a failure
    /// nothing is left either.
    pub(super) async fn switch_to(
        &self,
        state: &mut TurnState,
        mut target: Target,
        staged: Box<dyn Staged>,
    ) -> Result<RestoreInfo> {
        let (host, sandbox) = (self.host, self.sandbox);
        let head = match target.head.take() {
            Some(head) => head,
            None => self.take_epoch(state).await?,
        };
        sandbox.advance(state, LifeEvent::BeginStart);
        let started = self.start_target(state, &mut target, staged, head);
        let fetched_bytes = match started.await {
            Ok(fetched) => fetched,
            Err(e) => {
                host.launcher.tear_down(sandbox, state).await?;
                return Err(e);
            }
        };
        if !target.has_rerun {
            self.run_restore_hook(state).await;
            sandbox.notices.lock().lacks_processes = None;
        }
        sandbox.notices.lock().diverged = state.untold_divergence.clone();
        let kind = if target.is_newest {
            RestoreKind::Newest
        } else {
            RestoreKind::Rollback
        };
        follow_restore(host, sandbox, state, kind).await;
        host.publish_running(sandbox, state).await;
        sandbox.notices.lock().capture_error = None;
        sandbox.absence.lock().has_run_here = true;
        sandbox.notices.lock().processes_lost = target.plan.notes.lacks_processes.clone();
        if target.plan.notes.lacks_processes.is_some() {
            METRICS.restores_without_processes.inc();
            // The next restore must not try the processes again. `capture_error` shows a failure.
            let _ = take_checkpoint(host, sandbox, state).await;
        }
        if target.has_rerun
            && target.paused_ms.is_some()
            && let Err(e) = pause_instance(host, sandbox, state).await
        {
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot pause again");
        }
        let processes = target.plan.manifest.processes.as_ref();
        let incidents = state.list_unreported();
        Ok(RestoreInfo {
            masked: incidents.is_masked(),
            incidents,
            sandbox: sandbox.info(),
            checkpoint: target.checkpoint,
            turn: target.stored.turn,
            verified: true,
            contents_verified: Some(target.has_all_files),
            processes_restored: processes.map_or(0, |p| p.count),
            processes_lost: target.plan.notes.lacks_processes,
            fetched_bytes,
            ready_for_ms: None,
            salvaged: None,
            writes_not_undone: list_writes_after(sandbox, &target.plan.notes.ledger),
            fetch_ms: target.fetch_time.as_millis() as u64,
            duration_ms: target.since.elapsed().as_millis() as u64,
        })
    }

    /// Starts a sandbox from a staged checkpoint. With `is_newest`, it first stages a checkpoint
    /// that was committed meanwhile. Returns the bytes that came from the store.
    async fn start_target(
        &self,
        state: &mut TurnState,
        target: &mut Target,
        mut staged: Box<dyn Staged>,
        Head { stored, newest }: Head,
    ) -> Result<u64> {
        let (host, sandbox) = (self.host, self.sandbox);
        sandbox.check_versions(&stored, target.since);
        let record = sandbox.in_store(&host.store).open_record(&stored)?;
        let head = (newest.as_ref()).map(|(turn, manifest)| (turn.checkpoint, manifest, turn.turn));
        let newest_turn = newest.as_ref().map(|(turn, _)| turn);
        let newer = head.filter(|(id, ..)| *id != target.checkpoint);
        let newer = newer.filter(|_| target.is_newest);
        // Turns were committed while the checkpoint was fetched, or the sandbox was resized.
        if newer.is_some() || read_limits(&record.spec) != target.limits {
            if let Some((newest, manifest, _)) = newer {
                (target.checkpoint, target.stored) = (newest, manifest.clone());
            }
            target.plan = host.plan_restore(&record, target.stored.clone(), target.files_only)?;
            self.verify_if_asked(target).await?;
            staged = self.stage(target, Some(staged)).await?;
        }
        let fetched = target.verified_bytes + staged.fetched_bytes();
        target.has_all_files = staged.has_all_files()?;
        target.fetch_time = target.since.elapsed();
        if let Some((_, newest, _)) = head.filter(|_| self.is_unattended()) {
            target.paused_ms = record.find_pause(&host.store, newest)?;
        }
        let journaled = newest_turn.filter(|_| record.durability == ResultDurability::Journaled);
        // An acknowledged command without a checkpoint has to run again, even in a pause.
        let must_run = target.is_newest && journaled.is_some_and(|t| t.rerun().is_some());
        if !target.is_newest {
            sandbox.sent_calls.dismiss();
        }
        let book = self.open_book(target, newest_turn, &record);
        let running = host.launcher.start_staged(
            sandbox,
            state.epoch,
            &target.plan.manifest,
            (staged, target.paused_ms.filter(|_| !must_run), book),
            &self.report,
        );
        state.running = Some(running.await?);
        if !self.may_repeat_draws(state.epoch, target, newest_turn) {
            sandbox.notices.lock().random_risk = None;
        }
        state.turn = head.as_ref().map_or(TurnNo(0), |(_, _, turn)| *turn);
        state.previous = Some((target.checkpoint, target.stored.clone()));
        self.note_incidents(state, target, newest_turn, &record)
            .await;
        // The next restore could not tell how long this gap was.
        let has_lost_time = sandbox.collect_lost_time(host, state).is_some();
        // A rollback also undoes the turns that have changed nothing: their keys have to know.
        let undoes_turns = !target.is_newest && state.turn > target.stored.turn;
        let goes_back = undoes_turns || head.is_none_or(|(id, _, _)| id != target.checkpoint);
        let drops_command = self
            .settle_unsaved_turn(state, target, journaled.cloned())
            .await?;
        // Without a further turn, the store would take a running snapshot for an unused one.
        let is_snapshot = UsageKind::of_gateway_name(&record.name).is_some();
        if goes_back || drops_command || is_snapshot || has_lost_time || !target.key.is_empty() {
            self.record_restore(state, target, newest_turn).await?;
        }
        if target.plan.notes.lacks_processes.is_some() {
            self.journal_lost_jobs(state, target).await?;
        }
        if !self.is_unattended() && record.pause.is_some() {
            sandbox
                .in_store(&host.store)
                .write_pause(state.epoch, None)
                .await?;
        } else if record.asleep_since_ms.is_some() {
            sandbox.in_store(&host.store).end_sleep(state.epoch).await?;
        }
        Ok(fetched)
    }

    /// Returns whether the instance `epoch` may draw random numbers that another instance has used.
    /// See `docs/design/38-programs-at-risk.md`.
    fn may_repeat_draws(&self, epoch: Epoch, target: &Target, newest: Option<&TurnRecord>) -> bool {
        let record = &self.sandbox.record;
        let is_first_restore = target.is_newest
            && target.stored.epoch.0 + 1 == epoch.0
            && !record.is_inherited(&target.stored);
        let has_ended_in_order =
            newest.is_some_and(|turn| turn.evidence.has_note(&TurnNote::LastOfInstance));
        let is_closed = record.spec.network == Network::None && record.spec.mounts.is_empty();
        !(is_first_restore && (has_ended_in_order || is_closed))
    }

    async fn run_restore_hook(&self, state: &TurnState) {
        if let Some(running) = state.running.as_ref().filter(|r| !r.local.paused) {
            finish_restore(self.host, self.sandbox, running).await;
        }
    }

    /// Runs the newest turn's command again if no checkpoint has its effects. Returns true if a
    /// rollback gives that command up instead.
    async fn settle_unsaved_turn(
        &self,
        state: &mut TurnState,
        target: &mut Target,
        newest: Option<TurnRecord>,
    ) -> Result<bool> {
        let (host, sandbox) = (self.host, self.sandbox);
        state.inherit_divergence(newest.as_ref().filter(|_| target.is_newest));
        let Some(turn) = newest else {
            return Ok(false);
        };
        let rerun = match Rerun::of(&turn)? {
            Some(rerun) if target.is_newest => rerun,
            other => return Ok(other.is_some()),
        };
        self.run_restore_hook(state).await;
        self.report
            .progress("running the last command again", 0, None);
        let ran = rerun_command(host, sandbox, state, &turn, &rerun.request).await;
        ran.context(format!(
            "running turn {} again (`tidepool rollback {} --to @{}` gives it up)",
            turn.turn,
            sandbox.record.name,
            turn.turn.0 - 1
        ))?;
        if let Some(saved) = &state.previous {
            (target.checkpoint, target.stored) = saved.clone();
        }
        target.has_rerun = true;
        Ok(false)
    }

    /// Commits a turn that names the restored checkpoint. A later restore then starts from that
    /// checkpoint, and a repeated request finds its key.
    async fn record_restore(
        &self,
        state: &mut TurnState,
        target: &Target,
        known: Option<&TurnRecord>,
    ) -> Result<()> {
        let (host, sandbox) = (self.host, self.sandbox);
        let (turn, checkpoint) = (TurnNo(state.turn.0 + 1), target.checkpoint);
        let key = match target.key.as_str() {
            "" => format!("restore-{}", turn.0),
            key => key.to_owned(),
        };
        let command = format!("{RESTORED}{})", checkpoint.short());
        let mut record = build_host_record(turn, &key, command, Verdict::Clean, checkpoint);
        self.sandbox.add_page(state, &mut record, None);
        if target.is_newest {
            let newest = match known.filter(|known| known.turn == state.turn) {
                Some(known) => Some(known.clone()),
                None => host.store.newest_turn(sandbox.id).await?,
            };
            // Journaled answers are replayed only if the newest turn names this checkpoint too.
            let same = newest.filter(|newest| newest.checkpoint == checkpoint);
            record.conversation.unseen_from = same.and_then(|r| r.conversation.unseen_from);
        } else {
            // Without `unseen_from`, the agent gets new answers, as in a fork.
            record.evidence.add_note(&TurnNote::Rollback);
        }
        sandbox.turns(host).commit_record(state, &record).await
    }

    /// Ends the commands that were lost with their processes as killed. The files hold a part of
    /// their work, so a repeated request must not run them again.
    async fn journal_lost_jobs(&self, state: &mut TurnState, target: &Target) -> Result<()> {
        let (store, id) = (&self.host.store, self.sandbox.id);
        for key in &target.plan.notes.open_jobs {
            if store.find_turn(id, key).await?.is_some() {
                continue;
            }
            let (turn, command) = (TurnNo(state.turn.0 + 1), "(lost command)".into());
            let mut record =
                build_host_record(turn, key, command, Verdict::Clean, target.checkpoint);
            record.result = Some(ExecResult {
                status: ExitStatus::Signal(libc::SIGKILL as u8),
                stdout: Output::Inline(Vec::new()),
                stderr: Output::Inline(LOST_COMMAND.into()),
                truncated: true,
                request: None,
                rerun: None,
            });
            // Also after a user's restore of the files alone: the command did not cause its end.
            let end = CommandEnd {
                own: Incidents::from_iter(describe_lost_processes(&target.plan.notes)),
                ..CommandEnd::default()
            };
            self.sandbox.add_page(state, &mut record, Some(&end));
            self.sandbox
                .turns(self.host)
                .commit_record(state, &record)
                .await?;
        }
        Ok(())
    }
}
