//! Restores and rollbacks: from a checkpoint to a running sandbox. The API calls them; failovers,
//! moves and deaths from lack of memory use [`Restore::revive`].
//!
//! A checkpoint is staged beside the sandbox that runs. The old one is frozen then,
//! and ends only when the new one runs. The restore takes a new epoch before it starts anything,
//! so that the old one can no longer commit.

mod gap;
pub(crate) mod incidents;
mod replacement;
mod revival;
mod start;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::CheckpointId;
use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use self::incidents::Occasion;
use crate::backend::Staged;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::check_key;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::operations::egress::list_writes_after;
use crate::operations::repeated::{describe_repeated, verify_repeated};
use crate::operations::verification::verify_checkpoint;
use crate::progress::Reporter;
use crate::sandbox::limits::read_limits;
use crate::sandbox::restore_plan::RestorePlan;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::head::Head;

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
    /// Set if a ready instance has waited long for this restore.
    clock_jump: Option<Incident>,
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
    occasion: Occasion,
    /// Why the host restores the files alone, although the checkpoint has processes.
    dump_failure: Option<String>,
}

impl<'a> Restore<'a> {
    /// Prepares a user's restore, which also ends a pause.
    pub(crate) fn new(host: &'a Host, sandbox: &'a Arc<Sandbox>, report: Reporter) -> Self {
        Self {
            host,
            sandbox,
            report,
            occasion: Occasion::Request,
            dump_failure: None,
        }
    }

    /// Prepares a restore that no user has asked for. A paused sandbox stays paused.
    pub(crate) fn unattended(
        host: &'a Host,
        sandbox: &'a Arc<Sandbox>,
        occasion: Occasion,
    ) -> Self {
        Self {
            occasion,
            ..Self::new(host, sandbox, Reporter::silent())
        }
    }

    /// Lets the result tell why the processes of the checkpoint stay behind.
    pub(crate) fn without_processes(self, why: String) -> Self {
        Self {
            dump_failure: Some(why),
            ..self
        }
    }

    fn is_unattended(&self) -> bool {
        self.occasion != Occasion::Request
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

    /// Fences all earlier instances, and then reads the head, which they can no longer change.
    async fn take_epoch(&self, state: &mut TurnState) -> Result<Head> {
        let (store, sandbox) = (&self.host.store, self.sandbox);
        let acquired = store
            .client
            .acquire_sandbox(sandbox.id, sandbox.assignment());
        state.epoch = acquired.await?;
        store.read_head(sandbox.id, sandbox.guess_head()).await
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
        let mut repeated = describe_repeated(sandbox, Some(&done), Instant::now())?;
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
        let record = sandbox.present_record();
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
            clock_jump: None,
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
}
