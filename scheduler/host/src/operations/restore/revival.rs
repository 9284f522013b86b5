//! Restores a dead sandbox.

use tidepool_proto::api::*;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use super::{Restore, Target};
use crate::backend::Staged;
use crate::error::{Context, HostError, Result};
use crate::operations::quotas::QuotaShare;
use crate::sandbox::TurnState;

impl Restore<'_> {
    /// After a failure, the cluster would start a claimed sandbox from its newest checkpoint. A
    /// stopped one stays stopped if the user asked for another state.
    pub(super) async fn revive_or_stay_stopped(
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
        let is_admitted =
            self.is_unattended() || (host.membership.is_none() && sandbox.is_asleep());
        let demand = host.describe_stored(sandbox, &target.plan.manifest);
        let admit = || host.room.admit(&demand, Some(sandbox.id));
        let _promise = (!is_admitted).then(admit).transpose()?;
        if self.is_unattended() {
            QuotaShare::of(host, sandbox).insist().await;
        } else {
            // Before the claim: the cluster would keep trying to start a claimed sandbox.
            host.launcher.check_mounts(sandbox)?;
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
        if let Err(e) = &restored {
            host.start_trials.examine_failure(e).await;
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
}
