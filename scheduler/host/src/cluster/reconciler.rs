//! Compares this host's assignments with the sandboxes that run here, and starts the arrivals and
//! departures that make them equal. `lease_keeper.rs` calls it after each renewal of the lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::hosts::Assignment;
use tidepool_proto::placement::derive_ticket;
use tidepool_proto::{HostId, SandboxId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::cluster::arrival::start_assigned;
use crate::cluster::departure::Departure;
use crate::host::Host;
use crate::membership::Membership;
use crate::state::limits::count_start_slots;

/// The next step that an assignment asks of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    /// End the copy here, so that the new holder can start its own.
    Leave,
}

/// Returns `None` if there is nothing to do, or nothing yet.
fn choose_step(me: HostId, assignment: &Assignment, runs_here: bool) -> Option<Step> {
    if assignment.leaving == me.0[..] {
        return Some(Step::Leave);
    }
    let is_ours = assignment.holder == me.0[..] && assignment.leaving.is_empty();
    (is_ours && assignment.wanted && !runs_here).then_some(Step::Start)
}

pub(crate) struct Reconciler {
    host: Arc<Host>,
    membership: Arc<Membership>,
    /// False while the daemon adopts sandboxes, which look dead until then.
    has_begun: AtomicBool,
    starts: Arc<Semaphore>,
}

impl Reconciler {
    /// Makes a reconciler that does nothing before [`Self::begin`].
    pub(crate) fn new(host: Arc<Host>, membership: Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            host,
            membership,
            has_begun: AtomicBool::new(false),
            starts: Arc::new(Semaphore::new(count_start_slots())),
        })
    }

    /// Follows the assignments from now on. Call it once the running sandboxes are adopted.
    pub(crate) fn begin(self: &Arc<Self>) {
        self.has_begun.store(true, Ordering::Release);
        self.follow_assignments();
    }

    /// Starts and leaves sandboxes as the assignments say, in tasks of their own.
    pub(super) fn follow_assignments(self: &Arc<Self>) {
        if !self.has_begun.load(Ordering::Acquire) || self.host.launcher.is_closed() {
            return;
        }
        let membership = &self.membership;
        let mut steps = membership.select_assignments(|id, assignment| {
            let known = self.host.sandboxes.get(id);
            let runs_here = known.is_some_and(|s| s.noted_state() != SandboxState::Dead);
            choose_step(membership.id(), assignment, runs_here)
        });
        steps.retain(|(id, assignment, _)| {
            !membership.is_busy(*id) && !self.waits_for_memory(*id, assignment)
        });
        let awaited = membership.awaited.lock().clone();
        // Start sandboxes with waiting requests first.
        steps.sort_by_key(|(id, ..)| !awaited.contains(id));
        for (id, assignment, step) in steps {
            let permit = match step {
                Step::Start => self.starts.clone().try_acquire_owned().map(Some),
                Step::Leave => Ok(None),
            };
            // Without a permit, skip the sandbox. This function runs again when a start ends.
            if let Ok(permit) = permit {
                tasks::spawn(self.clone().take_step(id, assignment, step, permit));
            }
        }
    }

    fn waits_for_memory(&self, id: SandboxId, assignment: &Assignment) -> bool {
        let moves = &self.membership.moves;
        let wait = moves.find_wait(id, assignment.version);
        wait.is_some_and(|wait| moves.is_closed() || !self.host.room.fits(&wait.demand))
    }

    async fn take_step(
        self: Arc<Self>,
        id: SandboxId,
        assignment: Assignment,
        step: Step,
        start_permit: Option<OwnedSemaphorePermit>,
    ) {
        let (host, membership) = (&*self.host, &*self.membership);
        let Some(_work) = membership.begin_work(id) else {
            return;
        };
        let departure = Departure {
            host,
            membership,
            id,
            assignment: &assignment,
        };
        let done = match step {
            Step::Start => start_assigned(host, membership, id, &assignment).await,
            Step::Leave => departure.move_sandbox().await,
        };
        if let Err(e) = &done {
            tracing::warn!(sandbox = %id, error = %e, ?step, "cannot follow an assignment");
            let unless_running = step == Step::Start;
            departure.give_up(e, unless_running).await;
        }
        if start_permit.is_some() {
            // Also a start that ends before its admission frees its slot in the store.
            host.room.note_ticket(derive_ticket(&id.0));
            membership.awaited.lock().remove(&id);
            drop(start_permit);
            membership.request_renewal();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: HostId = HostId([1; 16]);

    fn assignment(holder: u8, leaving: u8) -> Assignment {
        let id = |n: u8| match n {
            0 => Vec::new(),
            n => vec![n; 16],
        };
        Assignment {
            holder: id(holder).into(),
            leaving: id(leaving).into(),
            wanted: true,
            ..Assignment::default()
        }
    }

    #[test]
    fn host_starts_its_sandboxes_once_nobody_else_may_run_them() {
        let step = |holder, leaving, runs| choose_step(ME, &assignment(holder, leaving), runs);
        assert_eq!(step(1, 0, false), Some(Step::Start));
        assert_eq!(step(1, 0, true), None);
        assert_eq!(step(1, 2, false), None, "host 2 has not left yet");
        assert_eq!(step(2, 1, true), Some(Step::Leave));
        assert_eq!(
            step(0, 1, false),
            Some(Step::Leave),
            "host 2 may wait for it"
        );
        let stopped = Assignment {
            wanted: false,
            ..assignment(1, 0)
        };
        assert_eq!(choose_step(ME, &stopped, false), None);
    }
}
