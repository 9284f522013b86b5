//! Replaces the running instance of a sandbox, and puts that instance back after a failure.

use std::sync::Arc;

use futures::future::OptionFuture;
use tidepool_fs::TreeIndex;
use tidepool_proto::api::*;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use super::{Restore, Target, ask_for_newest};
use crate::backend::Staged;
use crate::error::{Context, Result};
use crate::host::predecessor::Predecessor;
use crate::host::ready::entry::Claim;
use crate::host::ready::order::{Order, Purpose, Source};
use crate::operations::present::save_open_terminals;
use crate::sandbox::TurnState;
use crate::sandbox::limits::read_limits;

impl Restore<'_> {
    /// Fetches a checkpoint while the old sandbox runs on, then switches to it.
    pub(super) async fn replace_running(&self, request: &RestoreRequest) -> Result<RestoreInfo> {
        let (host, sandbox) = (self.host, self.sandbox);
        let mut target = self.find_target(request).await?;
        if !target.is_newest {
            save_open_terminals(host, sandbox).await;
        }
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
        target.clock_jump = claim.as_ref().and_then(Claim::describe_clock_jump);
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
        let record = self.sandbox.present_record();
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
        sandbox.log(host).save(state).await;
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
                if let Some(ms) = claim.as_ref().and_then(Claim::find_counted_wait)
                    && let Some(running) = &state.running
                {
                    running.count_pause(ms).await;
                }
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
}
