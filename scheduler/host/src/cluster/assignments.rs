//! Starts sandboxes here, or hands them to other hosts, as the store's assignments ask.
//! `membership.rs` calls [`Host::follow_assignments`] after each renewal of the lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tidepool_proto::api::{Arrival, RestoreRequest, SandboxState};
use tidepool_proto::hosts::{Assignment, MAX_REASON};
use tidepool_proto::{ErrorKind, HostId, SandboxId, TurnNo};
use tokio::sync::OwnedSemaphorePermit;

use crate::clock::now_ms;
use crate::cluster::Cluster;
use crate::cluster::moves::wait_for_moment_to_leave;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::record::runtime_name;
use crate::sandbox::{Sandbox, TurnState, shorten};

/// The time between two tries to tell the store about a sandbox.
const RETRY: Duration = Duration::from_millis(500);

/// The next step that an assignment asks of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Nothing, or nothing yet.
    None,
    Start,
    /// End the copy here, so that the new holder can start its own.
    Leave,
}

fn choose_step(me: HostId, assignment: &Assignment, runs_here: bool) -> Step {
    if assignment.leaving == me.0[..] {
        return Step::Leave;
    }
    let is_ours = assignment.holder == me.0[..] && assignment.leaving.is_empty();
    match is_ours && assignment.wanted && !runs_here {
        true => Step::Start,
        false => Step::None,
    }
}

impl Cluster {
    /// Returns whether the copy of a sandbox that runs here is the one that may run.
    pub(crate) fn keeps(&self, sandbox: &Sandbox) -> bool {
        self.assignment(sandbox.id).is_some_and(|assignment| {
            let own = sandbox.assignment.load(Ordering::Relaxed);
            // A leaving host may still run its copy: the new holder waits until it has left.
            assignment.leaving == self.id.0[..]
                || assignment.holder == self.id.0[..] && assignment.version == own
        })
    }
}

impl Host {
    /// Starts and leaves sandboxes as the assignments say, in tasks of their own.
    pub(crate) fn follow_assignments(self: &Arc<Self>, cluster: &Cluster) {
        if !self.has_adopted.load(Ordering::Acquire) {
            return;
        }
        let assignments = cluster.assignments.lock().1.clone();
        let mut steps = Vec::new();
        for (id, assignment) in assignments {
            let known = self.find_by_id(id);
            let runs_here = known.is_some_and(|s| s.info().state != SandboxState::Dead);
            let step = choose_step(cluster.id, &assignment, runs_here);
            if step != Step::None && !cluster.is_busy(id) {
                steps.push((id, assignment, step));
            }
        }
        let callers = cluster.callers.lock().clone();
        // Start sandboxes with waiting requests first.
        steps.sort_by_key(|(id, ..)| !callers.contains(id));
        for (id, assignment, step) in steps {
            let permit = match step {
                Step::Start => cluster.starts.clone().try_acquire_owned().map(Some),
                _ => Ok(None),
            };
            // Without a permit, skip the sandbox. This function runs again when a start ends.
            if let Ok(permit) = permit {
                let host = self.clone();
                tokio::spawn(host.follow_assignment(id, assignment, step, permit));
            }
        }
    }

    async fn follow_assignment(
        self: Arc<Self>,
        id: SandboxId,
        assignment: Assignment,
        step: Step,
        start_permit: Option<OwnedSemaphorePermit>,
    ) {
        let Some(cluster) = &self.cluster else { return };
        let Some(_work) = cluster.begin_work(id) else {
            return;
        };
        let done = match step {
            Step::None => return,
            Step::Start => self.start_assigned(cluster, id, &assignment).await,
            Step::Leave => self.end_to_move(cluster, id, &assignment).await,
        };
        if let Err(e) = &done {
            tracing::warn!(sandbox = %id, error = %e, ?step, "cannot follow an assignment");
            let reason = shorten(&e.message, MAX_REASON);
            self.give_away(cluster, id, &assignment, step, &reason)
                .await;
        }
        if start_permit.is_some() {
            cluster.callers.lock().remove(&id);
            drop(start_permit);
            cluster.renew_now();
        }
    }

    /// Restores a sandbox that was given to this host.
    async fn start_assigned(
        &self,
        cluster: &Cluster,
        id: SandboxId,
        assignment: &Assignment,
    ) -> Result<()> {
        let client = &self.store.client;
        let Some(known) = client.sandbox(id).await? else {
            return Ok(client.forget_sandbox(cluster.id, assignment).await?);
        };
        let sandbox = self.learn_sandbox(&known)?;
        let sandbox = sandbox.ok_or_else(|| {
            HostError::invalid("it belongs to a domain whose key this host does not have")
        })?;
        let Some(mut state) = sandbox.lock_dead().await else {
            return Ok(());
        };
        let now = client.assignment(id).await?.assignment;
        if now.is_none_or(|now| now.version != assignment.version) {
            // A user stopped it here meanwhile, or another host has it.
            return Ok(());
        }
        if known.last_turn == TurnNo(0) {
            // Its host died before the creation was reported. The first commit may still be under
            // way, so forbid it with a new epoch and look again.
            state.epoch = client.acquire_sandbox(id, assignment.version).await?;
            let now = client.sandbox(id).await?;
            if now.is_none_or(|now| now.last_turn == TurnNo(0)) {
                return self.delete_sandbox(&sandbox, &mut state).await;
            }
        }
        let report = Reporter::new(|_| {});
        let began_ms = now_ms();
        let newest = RestoreRequest::default();
        let restored = self.restore_dead(&sandbox, &mut state, &newest, &report);
        let (restored, went_back) = match restored.await {
            Ok(restored) => (restored, None),
            Err(e) => {
                let why = shorten(&e.message, MAX_REASON);
                let restored = self.restore_older(cluster, &sandbox, &mut state, assignment, e);
                (restored.await?, Some(why))
            }
        };
        *sandbox.arrival.lock() = Some(Arrival {
            reason: assignment.reason.clone(),
            // The newest checkpoint also covers later turns that changed nothing.
            turn: match went_back {
                Some(_) => restored.turn,
                None => restored.sandbox.turn,
            },
            went_back,
            assigned_ms: assignment.changed_ms,
            began_ms,
            fetched_ms: began_ms + restored.fetch_ms,
            restored_ms: began_ms + restored.duration_ms,
            fetched_bytes: restored.fetched_bytes,
        });
        tracing::info!(
            sandbox = %sandbox.record.name, turn = %restored.turn, took_ms = restored.duration_ms,
            reason = assignment.reason, "restored a sandbox that was given to this host"
        );
        Ok(())
    }

    /// Ends what is left of a sandbox here after a failed step, and lets another host run it. Does
    /// nothing if a user has restored it here meanwhile.
    async fn give_away(
        &self,
        cluster: &Cluster,
        id: SandboxId,
        assignment: &Assignment,
        failed: Step,
        reason: &str,
    ) {
        let sandbox = self.find_by_id(id);
        // Locked until the store knows, so that nobody restores it here in between.
        let _state = match &sandbox {
            None => None,
            Some(sandbox) => {
                let mut state = sandbox.turn_state.lock().await;
                if failed == Step::Start && sandbox.running_here(&mut state).is_ok() {
                    return;
                }
                while let Err(e) = self.tear_down(sandbox, &mut state).await {
                    let name = &sandbox.record.name;
                    tracing::warn!(sandbox = %name, error = %e, "cannot end a copy, so no other host starts one");
                    tokio::time::sleep(RETRY).await;
                }
                Some(state)
            }
        };
        self.leave(cluster, id, assignment, reason).await;
    }

    /// Checkpoints a sandbox and ends it here. Its commands go on elsewhere. Interactive commands
    /// are waited for, unless this machine will be taken away before they end.
    async fn end_to_move(
        self: &Arc<Self>,
        cluster: &Cluster,
        id: SandboxId,
        assignment: &Assignment,
    ) -> Result<()> {
        let Some(sandbox) = self.find_by_id(id) else {
            self.leave(cluster, id, assignment, &assignment.reason)
                .await;
            return Ok(());
        };
        // `false`: the new holder fetches only the files, since the processes still run.
        let prepared = self
            .prepare_new_holder(cluster, id, assignment, false)
            .await;
        let _boundary = wait_for_moment_to_leave(cluster, &sandbox).await;
        let mut state = sandbox.turn_state.lock().await;
        let reason_to_stay = match prepared {
            Err(e) => Some(format!("it cannot move: {}", e.message)),
            Ok(()) if self.is_ours_again(cluster, id).await => Some("moved back".to_owned()),
            Ok(()) => None,
        };
        if let Some(reason) = reason_to_stay
            && self
                .keep_sandbox(cluster, &sandbox, &mut state, &reason)
                .await
        {
            return Ok(());
        }
        if sandbox.running_here(&mut state).is_ok()
            && let Err(e) = self.take_last_checkpoint(&sandbox, &mut state).await
        {
            let reason = format!("cannot be checkpointed: {}", e.message);
            if self
                .keep_sandbox(cluster, &sandbox, &mut state, &reason)
                .await
            {
                return Ok(());
            }
            // The turns before are safe, and the host may be about to end.
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot checkpoint a sandbox that moves");
        }
        // The new host fetches the last checkpoint while the processes end here, and need not wait
        // for the rest of the cleanup.
        let prepared = self.prepare_new_holder(cluster, id, assignment, true);
        let ended = async {
            // Unlocked as soon as this copy has ended, also if the new host takes longer.
            let mut state = state;
            state.running = None;
            self.runtime.kill(&runtime_name(id)?).await?;
            self.leave(cluster, id, assignment, &assignment.reason)
                .await;
            self.tear_down(&sandbox, &mut state).await
        };
        tokio::join!(prepared, ended).1
    }

    /// Returns whether the store has meanwhile assigned a moving sandbox back to this host.
    async fn is_ours_again(&self, cluster: &Cluster, id: SandboxId) -> bool {
        let now = self.store.client.assignment(id).await;
        let now = now.ok().and_then(|info| info.assignment);
        now.is_some_and(|now| now.holder == cluster.id.0[..] && now.leaving.is_empty())
    }

    /// Takes back a sandbox that cannot move. Returns false if it must leave anyway.
    async fn keep_sandbox(
        &self,
        cluster: &Cluster,
        sandbox: &Sandbox,
        state: &mut TurnState,
        reason: &str,
    ) -> bool {
        let Ok(running) = sandbox.running_here(state) else {
            return false;
        };
        let reason = shorten(reason, MAX_REASON);
        let version = loop {
            // A machine that will be taken away, or a lost lease, leaves no choice.
            if cluster.last_call.borrow().is_some()
                || cluster.lease.is_registering.load(Ordering::Acquire)
            {
                return false;
            }
            match self.claim(sandbox.id, &reason).await {
                Ok(version) => break version,
                Err(e) if e.kind == ErrorKind::Unavailable => tokio::time::sleep(RETRY).await,
                // This host is draining, or others run the sandbox.
                Err(_) => return false,
            }
        };
        sandbox.assignment.store(version, Ordering::Relaxed);
        running.local.assignment = version;
        if let Err(e) = sandbox.dir.save(&running.local) {
            // A later daemon will restore the sandbox instead of adopting it.
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot note that a sandbox stays");
        }
        true
    }

    /// Tells the store that another host shall run a sandbox, until the store knows. Wakes that
    /// host.
    async fn leave(&self, cluster: &Cluster, id: SandboxId, assignment: &Assignment, reason: &str) {
        let client = &self.store.client;
        loop {
            // `true`: the sandbox stays `wanted`, so another host runs it.
            let left = client.leave_sandbox(cluster.id, assignment, true, reason);
            match left.await {
                Ok(()) => {
                    cluster.renew_now();
                    return self.wake_new_holder(cluster, id, assignment).await;
                }
                Err(e) if e.kind() == ErrorKind::Unavailable => tokio::time::sleep(RETRY).await,
                Err(e) => {
                    return tracing::warn!(error = %e, "cannot tell that this host left a sandbox");
                }
            }
        }
    }

    /// Takes a sandbox that no other living host runs, so that it can run here. Returns the version
    /// of its assignment, or 0 without a cluster.
    pub(crate) async fn claim(&self, sandbox: SandboxId, reason: &str) -> Result<u64> {
        let Some(cluster) = &self.cluster else {
            return Ok(0);
        };
        if !cluster.has_lease() {
            return Err(HostError::new(
                ErrorKind::Unavailable,
                "this host cannot reach its cluster, and runs no sandboxes meanwhile",
            ));
        }
        let client = &self.store.client;
        let assigned = client
            .assign_sandbox(sandbox, cluster.id, reason, true)
            .await?;
        Ok(assigned.assignment.map_or(0, |a| a.version))
    }

    /// Tells the store that a sandbox is not `wanted`: no host starts it until a user asks.
    pub(crate) async fn stop_assignment(&self, sandbox: SandboxId) -> Result<()> {
        let Some((cluster, assignment)) = self.find_assignment(sandbox).await? else {
            return Ok(());
        };
        let client = &self.store.client;
        let reason = "stopped by a user";
        let left = client.leave_sandbox(cluster.id, &assignment, false, reason);
        Ok(left.await?)
    }

    /// Deletes the assignment of a sandbox that does not exist any more.
    pub(crate) async fn forget_assignment(&self, sandbox: SandboxId) -> Result<()> {
        let Some((cluster, assignment)) = self.find_assignment(sandbox).await? else {
            return Ok(());
        };
        let client = &self.store.client;
        Ok(client.forget_sandbox(cluster.id, &assignment).await?)
    }

    async fn find_assignment(&self, id: SandboxId) -> Result<Option<(&Cluster, Assignment)>> {
        let Some(cluster) = &self.cluster else {
            return Ok(None);
        };
        let info = self.store.client.assignment(id).await?;
        Ok(info.assignment.map(|assignment| (cluster, assignment)))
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
        assert_eq!(step(1, 0, false), Step::Start);
        assert_eq!(step(1, 0, true), Step::None);
        assert_eq!(step(1, 2, false), Step::None, "host 2 has not left yet");
        assert_eq!(step(2, 1, true), Step::Leave);
        assert_eq!(step(0, 1, false), Step::Leave, "host 2 may wait for it");
        let stopped = Assignment {
            wanted: false,
            ..assignment(1, 0)
        };
        assert_eq!(choose_step(ME, &stopped, false), Step::None);
    }
}
