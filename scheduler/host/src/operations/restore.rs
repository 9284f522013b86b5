//! Restores and rollbacks: from a checkpoint to a running sandbox. The API calls them; failovers,
//! moves and deaths from lack of memory use [`Restore::revive`].
//!
//! A checkpoint is staged beside the sandbox that runs. The old one is frozen then,
//! and ends only when the new one runs. The restore takes a new epoch before it starts anything,
//! so that the old one can no longer commit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use tidepool_fs::TreeIndex;
use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{ExecResult, ExitStatus, Output, TurnRecord, Verdict};
use tidepool_proto::{CheckpointId, TurnNo};
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::backend::Staged;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::host::predecessor::Predecessor;
use crate::host::ready::entry::Claim;
use crate::host::ready::order::{Order, Purpose, Source};
use crate::key::check_key;
use crate::metrics::METRICS;
use crate::operations::checkpoint::{find_newest_checkpoint, take_checkpoint};
use crate::operations::egress::list_writes_after;
use crate::operations::exec::rerun::rerun_command;
use crate::operations::groups::start_order::finish_restore;
use crate::operations::pause::pause_instance;
use crate::operations::quotas::QuotaShare;
use crate::operations::repeated::{describe_repeated, verify_repeated};
use crate::operations::verification::verify_checkpoint;
use crate::progress::Reporter;
use crate::sandbox::limits::read_limits;
use crate::sandbox::restore_plan::RestorePlan;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::head::Head;
use crate::turn::deferred::Rerun;
use crate::turn::record::build_host_record;

const LOST_COMMAND: &str =
    "tidepool: the sandbox was restored without its processes while this command ran\n";

/// The checkpoint that a restore leads to.
struct Target {
    checkpoint: CheckpointId,
    /// The manifest as the store has it.
    stored: Manifest,
    plan: RestorePlan,
    /// The limits of the sandbox when the plan was made.
    limits: SandboxLimits,
    files_only: bool,
    verify: bool,
    /// The bytes that its verification has read in the store.
    verified_bytes: u64,
    /// All contents of its files were here before the start.
    has_all_files: bool,
    /// The request asks for the checkpoint that is newest when the sandbox starts.
    is_newest: bool,
    /// A journaled command ran again, so `checkpoint` is one that this restore has taken.
    has_rerun: bool,
    /// The start of the pause in which the sandbox stays.
    paused_ms: Option<u64>,
    /// The idempotency key of the request, or empty.
    key: String,
    /// The start of the restore.
    since: Instant,
    /// The time from `since` until the checkpoint was staged.
    fetch_time: Duration,
    /// The head under the new epoch, if the restore has taken that epoch during the staging.
    head: Option<Head>,
}

/// Returns the request that replaces a repeated one, whose sandbox has died since its first try.
fn ask_for_newest(request: &RestoreRequest) -> RestoreRequest {
    RestoreRequest {
        verify: request.verify,
        ..RestoreRequest::default()
    }
}

/// Restores of one sandbox, for one client.
pub(crate) struct Restore<'a> {
    host: &'a Host,
    sandbox: &'a Arc<Sandbox>,
    report: Reporter,
    is_unattended: bool,
}

impl<'a> Restore<'a> {
    /// Prepares a user's restore, which also ends a pause.
    pub(crate) fn new(host: &'a Host, sandbox: &'a Arc<Sandbox>, report: Reporter) -> Self {
        Self {
            host,
            sandbox,
            report,
            is_unattended: false,
        }
    }

    /// Prepares a restore that no user has asked for. A paused sandbox stays paused.
    pub(crate) fn unattended(host: &'a Host, sandbox: &'a Arc<Sandbox>) -> Self {
        Self {
            is_unattended: true,
            ..Self::new(host, sandbox, Reporter::silent())
        }
    }

    /// Restores a dead sandbox, or with `force` a running one.
    pub(crate) async fn run(&self, request: RestoreRequest) -> Result<RestoreInfo> {
        let sandbox = self.sandbox;
        sandbox.wait_for_deferred_checkpoint().await;
        let dead = sandbox.lock_dead().await;
        if !request.key.is_empty() && sandbox.info().state == SandboxState::Starting {
            // Wait for the start: an earlier try of this request may have begun it.
            drop(sandbox.lock_turn_state().await);
        }
        let done = self.find_earlier_result(&request);
        if let Some(mut state) = dead {
            let likely = state.previous.as_ref().map(|(_, manifest)| manifest);
            let roots = self
                .host
                .store
                .cache_roots(likely.filter(|_| request.checkpoint.is_none()));
            let (done, target, ()) = tokio::join!(done, self.find_target(&request), roots);
            // If this request succeeded before, the sandbox died since and may have newer turns.
            let target = match done? {
                Some(_) => self.find_target(&ask_for_newest(&request)).await,
                None => target,
            };
            return self.revive_or_stay_stopped(&mut state, target?).await;
        }
        if let Some(done) = done.await? {
            return Ok(done);
        }
        if !request.force {
            return Err(HostError::conflict(format!(
                "{0} is running; to replace it with its newest checkpoint, run `tidepool restore \
                 {0} --force`; for an older checkpoint, run `tidepool rollback {0} --to @N`",
                sandbox.record.name
            )));
        }
        self.replace_running(&request).await
    }

    /// Takes a sandbox, running or dead, back to an older checkpoint.
    pub(crate) async fn roll_back(&self, request: RestoreRequest) -> Result<RestoreInfo> {
        if request.checkpoint.is_none() {
            return Err(HostError::invalid(
                "a rollback needs the checkpoint to go back to",
            ));
        }
        let request = RestoreRequest {
            force: true,
            ..request
        };
        self.run(request).await
    }

    /// After a failure, the cluster would start a claimed sandbox from its newest checkpoint. A
    /// stopped one stays stopped if the user asked for another state.
    async fn revive_or_stay_stopped(
        &self,
        state: &mut TurnState,
        target: Target,
    ) -> Result<RestoreInfo> {
        let (claims, sandbox) = (&self.host.claims, self.sandbox);
        let wants_other_state = !target.is_newest || target.files_only;
        let stays_stopped = wants_other_state && !claims.is_wanted(sandbox.id).await?;
        let restored = self.revive_to(state, target).await;
        if restored.is_err()
            && stays_stopped
            && let Err(e) = claims.stop_assignment(sandbox.id).await
        {
            return restored.context(format!("it may start from its newest checkpoint ({e})"));
        }
        restored
    }

    /// Restores a dead sandbox. Commands for it wait meanwhile.
    pub(crate) async fn revive(
        &self,
        state: &mut TurnState,
        request: &RestoreRequest,
    ) -> Result<RestoreInfo> {
        // Check the target before the claim: a claimed sandbox starts even if this request fails.
        let target = self.find_target(request).await?;
        self.revive_to(state, target).await
    }

    async fn revive_to(&self, state: &mut TurnState, mut target: Target) -> Result<RestoreInfo> {
        let (host, sandbox) = (self.host, self.sandbox);
        // A host that is alone wakes any sandbox, and puts others to sleep for it.
        let is_admitted = self.is_unattended || (host.membership.is_none() && sandbox.is_asleep());
        let demand = host.describe_stored(sandbox, &target.plan.manifest);
        let admit = || host.room.admit(&demand, Some(sandbox.id));
        let _promise = (!is_admitted).then(admit).transpose()?;
        if self.is_unattended {
            QuotaShare::of(host, sandbox).insist().await;
        } else {
            QuotaShare::of(host, sandbox).reserve().await?;
        }
        // A cluster starts a claimed sandbox from its newest checkpoint even if this staging fails,
        // so an early epoch fences nobody needlessly.
        let will_start = host.membership.is_some() && target.is_newest && !target.files_only;
        let staged = if will_start && !sandbox.dir.0.exists() {
            let taking = async {
                self.begin_start(state).await?;
                Ok::<_, HostError>(self.take_epoch(state).await)
            };
            let turns = host.store.read_turns(sandbox.id, target.stored.turn, 1);
            let staging = Box::pin(self.stage_for_dead(&target));
            let (head, staged, turns) = tokio::join!(taking, staging, turns);
            let turn = turns.unwrap_or_default().pop();
            sandbox.note_restored_key(state.epoch, turn.map(|turn| turn.record.key));
            head?.map(|head| target.head = Some(head)).and(staged)
        } else {
            // The dead instance's files go first, since the new files may need their space.
            self.begin_start(state).await?;
            self.stage_for_dead(&target).await
        };
        let restored = match staged {
            Ok(staged) => self.switch_to(state, target, staged).await,
            Err(e) => Err(e),
        };
        if restored.is_err() {
            sandbox.advance(state, LifeEvent::Ended);
        }
        restored.context(format!("restoring {}", sandbox.record.name))
    }

    /// Claims a dead sandbox, and discards the remains of its last instance.
    async fn begin_start(&self, state: &mut TurnState) -> Result<()> {
        self.claim_sandbox().await?;
        self.host.launcher.tear_down(self.sandbox, state).await?;
        self.sandbox.advance(state, LifeEvent::BeginStart);
        self.host.sandboxes.starts.notify_one();
        Ok(())
    }

    /// Stages a checkpoint. If space is short, first waits for the deletion of discarded files.
    async fn stage_for_dead(&self, target: &Target) -> Result<Box<dyn Staged>> {
        let bytes = target.stored.upper_bytes + self.host.limits.count_reserved_disk();
        self.report.progress("making room", 0, None);
        self.host.disks.trash.wait_for_space(bytes).await;
        let earlier = self.sandbox.lock_staged_ahead().await.take();
        self.stage(target, earlier.map(|ahead| ahead.checkpoint))
            .await
    }

    /// Fences all earlier instances, and then reads the head, which they can no longer change.
    async fn take_epoch(&self, state: &mut TurnState) -> Result<Head> {
        let (store, sandbox) = (&self.host.store, self.sandbox);
        let acquired = store
            .client
            .acquire_sandbox(sandbox.id, sandbox.assignment());
        state.epoch = acquired.await?;
        store.read_head(sandbox.id, sandbox.guess_head()).await
    }

    /// Fetches a checkpoint while the old sandbox runs on, then switches to it.
    async fn replace_running(&self, request: &RestoreRequest) -> Result<RestoreInfo> {
        let (host, sandbox) = (self.host, self.sandbox);
        let target = self.find_target(request).await?;
        // Staging replaces it.
        let old_index = host.disks.computed.recent.find_own(sandbox.id);
        let restoring = format!("restoring {}", sandbox.record.name);
        let order = self.build_order(&target);
        let staged = match &order {
            Some(order) if host.ready.wait_for(order).await => None,
            _ => {
                host.ready.free_other_name(sandbox.id);
                Some(self.stage(&target, None).await.context(&restoring)?)
            }
        };
        let mut state = sandbox.lock_turn_state().await;
        // The same request may have come twice.
        if let Some(done) = self.find_earlier_result(request).await? {
            if sandbox.running_here(&mut state).is_ok() {
                return Ok(done);
            }
            // The restored sandbox has died since.
            return self.revive(&mut state, &ask_for_newest(request)).await;
        }
        let ready = match order.as_ref().filter(|_| staged.is_none()) {
            Some(order) => host.ready.claim(order).await,
            None => None,
        };
        let (claim, instance) = ready.unzip();
        let staged = match staged.or(instance) {
            Some(staged) => staged,
            None => self.stage(&target, None).await.context(&restoring)?,
        };
        let replaced = self.replace_instance(&mut state, target, (staged, claim), old_index);
        let replaced = replaced.await;
        if replaced.is_err() {
            // The removal of a claimed instance must not hit a later instance of the same name.
            host.ready.free_other_name(sandbox.id).wait().await;
        } else if let Some(order) = &order {
            host.ready.expect_more(order, sandbox);
        }
        replaced
    }

    /// Describes a rollback that a ready instance could serve.
    fn build_order(&self, target: &Target) -> Option<Order> {
        let source = Source {
            sandbox: self.sandbox.id,
            checkpoint: target.checkpoint,
            purpose: Purpose::Rollback,
        };
        let record = self.sandbox.resized_record();
        let order = Order::new(self.host, source, &record, &target.plan.manifest).ok();
        let is_plain = !target.is_newest && !target.verify;
        order.filter(|_| is_plain && read_limits(&record.spec) == target.limits)
    }

    /// Replaces an instance that has just been saved, and is still frozen, by its checkpoint.
    pub(crate) async fn renew_instance(&self, state: &mut TurnState) -> Result<RestoreInfo> {
        let target = self.find_target(&RestoreRequest::default()).await?;
        let old_index = self.host.disks.computed.recent.find_own(self.sandbox.id);
        let staged = self.stage(&target, None).await?;
        self.replace_instance(state, target, (staged, None), old_index)
            .await
    }

    /// Switches from the running instance to a staged checkpoint, or back if that fails.
    async fn replace_instance(
        &self,
        state: &mut TurnState,
        target: Target,
        (staged, claim): (Box<dyn Staged>, Option<Claim>),
        old_index: Option<Arc<TreeIndex>>,
    ) -> Result<RestoreInfo> {
        let (host, sandbox) = (self.host, self.sandbox);
        host.ready.free_other_name(sandbox.id).wait().await;
        // If another host has taken the sandbox over meanwhile, the claim fails.
        self.claim_sandbox().await?;
        sandbox.save_log(host, state).await;
        let (rolls_back, epoch) = (!target.is_newest, state.epoch);
        let had_second_name = sandbox.has_second_name();
        let old = Predecessor::set_aside(host, sandbox, state, old_index).await?;
        if claim.is_some() {
            sandbox.use_second_name(!had_second_name);
        }
        if rolls_back {
            sandbox.note(LifeEvent::BeginRollback(epoch));
        }
        let switched = self.switch_to(state, target, staged).await;
        let name = &sandbox.record.name;
        match (switched, old) {
            (Err(e), Some(old)) => {
                if rolls_back {
                    sandbox.note(LifeEvent::RollbackFailed);
                }
                let outcome = match old.put_back(state).await {
                    Ok(()) => "it runs on as before".into(),
                    Err(lost) => format!("it has ended: {lost}"),
                };
                Err(e.context(format!("restoring {name} failed, and {outcome}")))
            }
            (Err(e), None) => Err(e.context(format!("restoring {name}"))),
            (Ok(mut info), old) => {
                info.ready_for_ms = claim.as_ref().map(|claim| claim.waited_ms);
                // A disk that lacks contents may need the old disk before the next command.
                let is_whole = info.contents_verified == Some(true);
                match (claim, old.map(|old| old.give_way(state))) {
                    (Some(claim), Some(ending)) if is_whole => claim.keep_and_then(ending),
                    (claim, ending) => {
                        claim.into_iter().for_each(Claim::keep);
                        OptionFuture::from(ending).await;
                    }
                }
                Ok(info)
            }
        }
    }

    /// Takes the right to run the sandbox here, and notes the version of its assignment.
    async fn claim_sandbox(&self) -> Result<()> {
        let (claims, sandbox) = (&self.host.claims, self.sandbox);
        let claim = claims.claim_sandbox(sandbox.id, &sandbox.record.needs, "restored here");
        let assignment = claim.await?;
        sandbox.note(LifeEvent::Claimed { assignment });
        Ok(())
    }

    /// Returns the result of a restore that a request with the same key did before.
    async fn find_earlier_result(&self, request: &RestoreRequest) -> Result<Option<RestoreInfo>> {
        let (host, sandbox) = (self.host, self.sandbox);
        if request.key.is_empty() {
            return Ok(None);
        }
        check_key(&request.key)?;
        let Some(turn) = host.store.find_turn(sandbox.id, &request.key).await? else {
            return Ok(None);
        };
        let done = turn.record;
        let is_same = match &request.checkpoint {
            Some(which) => {
                host.store.resolve_checkpoint(sandbox.id, which).await?.0 == done.checkpoint
            }
            None => true,
        };
        // Only the turn of a command has a `result`.
        if done.result.is_some() || !is_same {
            return Err(HostError::conflict(format!(
                "key {} belongs to turn {}, which did something else; choose another key",
                done.key, done.turn
            )));
        }
        let sandbox = SandboxInfo {
            checkpoint: Some(done.checkpoint),
            ..host.sandboxes.describe(sandbox)
        };
        let mut repeated = describe_repeated(sandbox, Instant::now())?;
        repeated.writes_not_undone = list_writes_after(self.sandbox, &Default::default());
        repeated.writes_not_undone.retain(|write| write.unseen);
        if request.verify {
            verify_repeated(host, &mut repeated, request.files_only, &self.report).await?;
        }
        Ok(Some(repeated))
    }

    async fn find_target(&self, request: &RestoreRequest) -> Result<Target> {
        let (host, sandbox) = (self.host, self.sandbox);
        let since = Instant::now();
        let which = request.checkpoint.as_deref();
        let (checkpoint, stored) = match which {
            Some(which) => host.store.resolve_checkpoint(sandbox.id, which).await?,
            None => find_newest_checkpoint(host, sandbox).await?,
        };
        let record = sandbox.resized_record();
        let mut target = Target {
            checkpoint,
            plan: host.plan_restore(&record, stored.clone(), request.files_only)?,
            limits: read_limits(&record.spec),
            stored,
            files_only: request.files_only,
            verify: request.verify,
            verified_bytes: 0,
            has_all_files: false,
            is_newest: which.is_none(),
            has_rerun: false,
            paused_ms: None,
            key: request.key.clone(),
            since,
            fetch_time: Duration::ZERO,
            head: None,
        };
        self.verify_if_asked(&mut target).await?;
        Ok(target)
    }

    async fn verify_if_asked(&self, target: &mut Target) -> Result<()> {
        if target.verify {
            let (store, manifest) = (&self.host.store, &target.plan.manifest);
            target.verified_bytes += verify_checkpoint(store, manifest, &self.report).await?;
        }
        Ok(())
    }

    async fn stage(
        &self,
        target: &Target,
        earlier: Option<Box<dyn Staged>>,
    ) -> Result<Box<dyn Staged>> {
        let (id, manifest) = (self.sandbox.id, &target.plan.manifest);
        let mut staged = self.host.stage(id, manifest, earlier, &self.report).await?;
        if target.verify {
            staged.fetch_all_files().await?;
        }
        Ok(staged)
    }

    /// Starts a sandbox, of which nothing is left here, from a staged checkpoint. After a failure
    /// nothing is left either.
    async fn switch_to(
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
            sandbox.set_lacks_processes(None);
        }
        sandbox.set_diverged(state.untold_divergence.clone());
        host.publish_running(sandbox, state).await;
        sandbox.set_capture_error(None);
        sandbox.set_processes_lost(target.plan.notes.lacks_processes.clone());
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
        Ok(RestoreInfo {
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
        let record = sandbox.open_record(&host.store, &stored)?;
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
        if let Some((_, newest, _)) = head.filter(|_| self.is_unattended) {
            target.paused_ms = record.find_pause(&host.store, newest)?;
        }
        let journaled = newest_turn.filter(|_| record.durability == ResultDurability::Journaled);
        // An acknowledged command without a checkpoint has to run again, even in a pause.
        let must_run = target.is_newest && journaled.is_some_and(|t| t.rerun().is_some());
        let running = host.launcher.start_staged(
            sandbox,
            state.epoch,
            &target.plan.manifest,
            (staged, target.paused_ms.filter(|_| !must_run)),
            &self.report,
        );
        state.running = Some(running.await?);
        state.turn = head.as_ref().map_or(TurnNo(0), |(_, _, turn)| *turn);
        state.previous = Some((target.checkpoint, target.stored.clone()));
        let goes_back = head.is_none_or(|(id, _, _)| id != target.checkpoint);
        let drops_command = self
            .settle_unsaved_turn(state, target, journaled.cloned())
            .await?;
        if goes_back || drops_command || !target.key.is_empty() {
            self.record_restore(state, target, newest_turn).await?;
        }
        if target.plan.notes.lacks_processes.is_some() {
            self.journal_lost_jobs(state, target).await?;
        }
        if !self.is_unattended && record.pause.is_some() {
            sandbox.write_pause(&host.store, state.epoch, None).await?;
        } else if record.asleep_since_ms.is_some() {
            sandbox.write_sleep(&host.store, state.epoch, None).await?;
        }
        Ok(fetched)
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
        let command = format!("(restored {})", checkpoint.short());
        let mut record = build_host_record(turn, &key, command, Verdict::Clean, checkpoint);
        // Journaled answers are replayed only if the newest turn names this checkpoint too.
        // Otherwise `unseen_from` is `None`, and the agent gets new answers.
        let newest = match known.filter(|known| known.turn == state.turn) {
            Some(known) => Some(known.clone()),
            None => host.store.newest_turn(sandbox.id).await?,
        };
        let same = newest.filter(|newest| newest.checkpoint == checkpoint);
        record.conversation.unseen_from = same.and_then(|r| r.conversation.unseen_from);
        sandbox.commit_record(host, state, &record).await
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
            self.sandbox
                .commit_record(self.host, state, &record)
                .await?;
        }
        Ok(())
    }
}
