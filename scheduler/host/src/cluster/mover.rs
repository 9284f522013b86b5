//! Gives sandboxes of this host to others: those that wait for memory here, and all that fit
//! elsewhere while this host is draining. `daemon/chores.rs` starts the loop. It only changes
//! assignments, and `departure.rs` does the rest. See `docs/design/87-placement.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_proto::api::{BlockedMove, MovePlan, PlannedMove, SandboxState};
use tidepool_proto::hosts::{Assignment, HostState};
use tidepool_proto::placement::{Demand, Placement};

use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;
use crate::operations::give_up::note_trouble;
use crate::sandbox::Sandbox;

/// The longest time between two searches for sandboxes that have found no host.
const INTERVAL: Duration = Duration::from_millis(500);

/// A sandbox that this host holds, and would like to give away.
pub(super) struct Offer {
    pub(super) sandbox: Arc<Sandbox>,
    pub(super) assignment: Assignment,
    pub(super) demand: Demand,
}

/// Runs as long as the daemon lives.
pub(crate) async fn keep_moving_sandboxes(host: Arc<Host>) {
    let Some(membership) = host.membership.as_deref() else {
        return;
    };
    while !host.launcher.is_closed() {
        if let Err(error) = pass_on_waiting(&host, membership).await {
            tracing::debug!(%error, "cannot look for hosts of waiting sandboxes");
        }
        if !membership.moves.is_draining() {
            membership.moves.replace_blocked(BTreeMap::new());
        } else if let Err(error) = drain_sandboxes(&host, membership).await {
            tracing::debug!(%error, "cannot look for hosts for a drain");
        }
        let _ = tokio::time::timeout(INTERVAL, membership.moves.wait_for_change()).await;
    }
}

async fn pass_on_waiting(host: &Host, membership: &Membership) -> Result<()> {
    let (moves, mut offers, mut reasons) = (&membership.moves, Vec::new(), Vec::new());
    for (id, wait) in moves.list_waits() {
        let assignment = membership.find_assignment(id);
        let sandbox = host.sandboxes.get(id);
        let (Some(assignment), Some(sandbox)) = (
            assignment.filter(|a| a.version == wait.version),
            sandbox.filter(|s| s.state() == SandboxState::Dead),
        ) else {
            moves.end_wait(id);
            continue;
        };
        if wait.is_bound && !moves.is_draining() {
            continue;
        }
        let refusals = assignment.refusals().map(Bytes::copy_from_slice);
        let demand = Demand {
            excluded: refusals.chain([host.encode_id()]).collect(),
            must_go: moves.is_evacuating(),
            ..wait.demand
        };
        let name = host.config.choose_host_name();
        reasons.push(if !wait.is_evicted {
            assignment.reason.clone()
        } else if moves.is_closed() {
            Assignment::describe_displacement(&name, HostState::Draining)
        } else {
            format!("host {name} was full")
        });
        offers.push(Offer {
            sandbox,
            assignment,
            demand,
        });
    }
    let placements = place_offers(host, &offers, false).await?;
    for ((offer, placement), reason) in offers.iter().zip(placements).zip(reasons) {
        // The reconciler must not start it here meanwhile.
        if let Some(_work) = membership.begin_work(offer.sandbox.id)
            && offer.is_accepted(&placement)
            && offer.hand_over(host, &placement, &reason).await.is_ok()
        {
            moves.end_wait(offer.sandbox.id);
        }
    }
    Ok(())
}

async fn drain_sandboxes(host: &Host, membership: &Membership) -> Result<()> {
    let mut offers = offer_running(host, membership).await?;
    for offer in &mut offers {
        offer.demand.must_go = membership.moves.is_evacuating();
    }
    let placements = place_offers(host, &offers, false).await?;
    let (moving, staying): (Vec<_>, Vec<_>) =
        (offers.iter().zip(&placements)).partition(|(offer, to)| offer.is_accepted(to));
    let reasons = (staying.iter()).map(|(offer, to)| (offer.sandbox.id, to.misfit.clone()));
    let known = membership.moves.replace_blocked(reasons.collect());
    for (offer, placement) in staying {
        if !known.contains_key(&offer.sandbox.id) {
            let what = "stays on its draining host until another one fits it";
            note_trouble(
                host,
                &offer.sandbox,
                "sandbox.blocked",
                what,
                &placement.misfit,
            );
        }
    }
    let name = host.config.choose_host_name();
    let reason = Assignment::describe_displacement(&name, HostState::Draining);
    let moves = (moving.iter()).map(|(offer, to)| offer.hand_over(host, to, &reason));
    join_all(moves).await.into_iter().collect()
}

/// Tells what a drain of this host would do now.
pub(super) async fn plan_drain(host: &Host) -> Result<MovePlan> {
    let offers = offer_running(host, host.require_membership()?).await?;
    let mut plan = MovePlan::default();
    for (offer, placement) in offers.iter().zip(place_offers(host, &offers, true).await?) {
        if offer.is_accepted(&placement) {
            plan.moves.push(offer.describe_move(host, &placement));
        } else {
            plan.stays.push(offer.describe_stay(placement.misfit));
        }
    }
    // A sandbox whose move has begun is no offer.
    for sandbox in host.sandboxes.list_on_disk()? {
        if let Some(command) = sandbox.running_commands().find_obstacle()
            && offers.iter().all(|offer| offer.sandbox.id != sandbox.id)
        {
            plan.stays.push(BlockedMove {
                sandbox: sandbox.record.name.clone(),
                reason: format!("its move waits for the end of `{command}`"),
            });
        }
    }
    Ok(plan)
}

/// Describes the sandboxes that run here and are not leaving yet. The largest come first, since
/// they are the hardest to fit.
pub(super) async fn offer_running(host: &Host, membership: &Membership) -> Result<Vec<Offer>> {
    let room = host.room.clone();
    let sizes = tasks::spawn_blocking(move || room.measure_each(|_| true)).await?;
    let mut offers = Vec::new();
    for sandbox in host.sandboxes.list_on_disk()? {
        let runs = matches!(
            sandbox.state(),
            SandboxState::Running | SandboxState::Paused
        );
        if !runs {
            continue;
        }
        let is_ours = |a: &Assignment| a.holder == membership.id().0[..] && a.leaving.is_empty();
        let assignment = membership.load_assignment(&host.store.client, &sandbox);
        let Some(assignment) = assignment.await?.filter(is_ours) else {
            continue;
        };
        let bytes = sizes.get(&sandbox.id).copied().unwrap_or(0);
        offers.push(Offer {
            demand: host.describe_running(&sandbox, bytes).await,
            sandbox,
            assignment,
        });
    }
    offers.sort_by_key(|offer| std::cmp::Reverse(offer.demand.memory_bytes));
    Ok(offers)
}

pub(super) async fn place_offers(
    host: &Host,
    offers: &[Offer],
    is_dry_run: bool,
) -> Result<Vec<Placement>> {
    let demands: Vec<Demand> = offers.iter().map(|offer| offer.demand.clone()).collect();
    host.place_all(&demands, is_dry_run).await
}

impl Offer {
    pub(super) fn is_accepted(&self, placement: &Placement) -> bool {
        !placement.host.is_empty() && (placement.misfit.is_empty() || self.demand.must_go)
    }

    /// Assigns the sandbox to its new host, unless a user has stopped or moved it meanwhile.
    pub(super) async fn hand_over(&self, host: &Host, to: &Placement, reason: &str) -> Result<()> {
        let client = &host.store.client;
        (client.reassign_sandbox(&self.assignment, to.host.clone(), reason)).await?;
        let sandbox = &self.sandbox.record.name;
        tracing::info!(%sandbox, host = %to.name, reason, "gave a sandbox to another host");
        host.require_membership()?.request_renewal();
        Ok(())
    }

    pub(super) fn describe_move(&self, host: &Host, to: &Placement) -> PlannedMove {
        PlannedMove {
            sandbox: self.sandbox.record.name.clone(),
            from: host.config.choose_host_name(),
            to: to.name.clone(),
            waits_for: self.sandbox.running_commands().find_obstacle(),
        }
    }

    pub(super) fn describe_stay(&self, reason: String) -> BlockedMove {
        let sandbox = self.sandbox.record.name.clone();
        BlockedMove { sandbox, reason }
    }
}
