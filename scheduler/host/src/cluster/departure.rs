//! Hands a sandbox of this host to another one. `reconciler.rs` calls this for a move, and after a
//! step that failed here.
//!
//! A move keeps its pause short. While the sandbox still works here, its memory and files go to the
//! store, and the new host fetches the files. The latest changes follow while the copy here ends.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tidepool_host_client::calls;
use tidepool_proto::api::Prefetch;
use tidepool_proto::hosts::{Assignment, MAX_REASON};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tidepool_scheduler_core::turn::Occasion;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::membership::Membership;
use crate::operations::call_gaps::{CallGap, GapSearch};
use crate::operations::checkpoint::take_checkpoint;
use crate::operations::give_up::{
    Processes, cut_calls, note_lost_changes, note_lost_processes, note_trouble, rescue_files,
    save_in_gap, save_instance,
};
use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState, shorten};

/// How long this host waits for the new host to fetch a checkpoint.
const FETCH_TIME: Duration = Duration::from_secs(5 * 60);
/// How long the new host may take to answer. It finds its assignment also by itself.
const WAKE_TIME: Duration = Duration::from_secs(2);
/// The time between two tries of a step that must succeed.
const RETRY: Duration = Duration::from_millis(500);
/// The wait of a drain for a sandbox that cannot be saved doubles up to this.
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// A move that waits longer for a command names that command in an event. The server of an idle
/// SFTP session ends earlier.
const SILENT_WAIT: Duration = Duration::from_secs(7);

/// The most checkpoints that are taken ahead of the last one.
const MAX_ROUNDS: usize = 3;
/// A checkpoint of at most this age is as good as a new one.
const FRESH_MS: u64 = 2000;
/// A round that sends no more than this leaves little for the next one.
const SMALL_ROUND_BYTES: u64 = 8 << 20;

/// Returns whether another checkpoint ahead would shorten the pause. `sent` has the bytes of the
/// rounds so far.
fn is_round_useful(sent: &[u64]) -> bool {
    match sent {
        [] => true,
        _ if sent.len() >= MAX_ROUNDS => false,
        // The sandbox writes about as fast as this host sends.
        [.., before, last] if *last > before / 2 => false,
        [.., last] => *last > SMALL_ROUND_BYTES,
    }
}

/// The result of one try to move a sandbox.
enum Attempt {
    /// It has left, or is this host's again.
    Settled,
    /// It has to leave, but its last turn has failed.
    Blocked(HostError),
    /// It runs on, so that its agent gets the answer to a call that has just begun.
    Yielded,
}

/// A sandbox that is to leave this host.
pub(super) struct Departure<'a> {
    pub(super) host: &'a Host,
    pub(super) membership: &'a Membership,
    pub(super) id: SandboxId,
    pub(super) assignment: &'a Assignment,
}

impl Departure<'_> {
    /// Checkpoints the sandbox and ends it here. Its commands go on elsewhere. If the new host
    /// cannot take it, or the checkpoint fails, the sandbox stays if it may. A drain waits until
    /// at least its files are saved.
    pub(super) async fn move_sandbox(&self) -> Result<()> {
        let (host, reason) = (self.host, &self.assignment.reason);
        let Some(sandbox) = host.sandboxes.get(self.id) else {
            self.report_left(reason).await;
            return Ok(());
        };
        self.copy_ahead(&sandbox).await;
        let (mut wait, mut search) = (RETRY, GapSearch::default());
        loop {
            let e = match self.try_move(&sandbox, &mut search).await? {
                Attempt::Settled => break,
                Attempt::Yielded => continue,
                Attempt::Blocked(e) => e,
            };
            search = GapSearch::default();
            if wait == RETRY {
                let what = "stays on its draining host until it can be checkpointed";
                note_trouble(host, &sandbox, "sandbox.blocked", what, &e.message);
            }
            wait = LONGEST_RETRY.min(wait * 2);
            if !self.wait_for_retry(wait).await {
                break;
            }
        }
        Ok(())
    }

    /// Returns false as soon as the assignment has changed.
    async fn wait_for_retry(&self, wait: Duration) -> bool {
        let until = Instant::now() + wait;
        while Instant::now() < until && !self.must_leave() {
            tokio::time::sleep(RETRY).await;
            if self.membership.find_assignment(self.id).as_ref() != Some(self.assignment) {
                return false;
            }
        }
        true
    }

    async fn try_move(&self, sandbox: &Sandbox, search: &mut GapSearch) -> Result<Attempt> {
        let (host, reason) = (self.host, &self.assignment.reason);
        let prepared = self.prepare_new_holder(Prefetch::FILES).await;
        let (calm, mut state) = loop {
            let calm = self.wait_for_calm(sandbox, search).await;
            let state = sandbox.lock_turn_state().await;
            // An SFTP session may have started its server again since the calm began.
            if calm.is_none() || !sandbox.running_commands().has_started_obstacle() {
                break (calm, state);
            }
        };
        let (_boundary, gap) = calm.unzip();
        let gap = gap.unwrap_or_default();
        let reason_to_stay = match prepared {
            Err(e) => Some(format!("it cannot move: {}", e.message)),
            Ok(()) if self.is_ours_again().await => Some("moved back".to_owned()),
            Ok(()) => None,
        };
        if let Some(why) = reason_to_stay
            && self.take_back(sandbox, &mut state, &why).await
        {
            return Ok(Attempt::Settled);
        }
        if sandbox.running_here(&mut state).is_ok()
            && let Err(e) = save_in_gap(
                host,
                sandbox,
                &mut state,
                ("checkpoint", Processes::Required),
                &gap,
            )
            .await
        {
            if e.is_for_begun_call() {
                return Ok(Attempt::Yielded);
            }
            let why = format!("cannot be checkpointed: {}", e.message);
            if self.take_back(sandbox, &mut state, &why).await {
                return Ok(Attempt::Settled);
            }
            if self.membership.last_call.is_announced() {
                // Another dump may take longer than this machine has.
                rescue_files(host, sandbox, &mut state, "drain", &e).await;
            } else if let Err(e) = self.save_files(sandbox, &mut state, e).await {
                if !self.must_leave() && sandbox.running_here(&mut state).is_ok() {
                    return Ok(Attempt::Blocked(e));
                }
                note_lost_changes(host, sandbox, state.turn, &e.message);
            }
        }
        cut_calls(host, sandbox);
        host.ready
            .discard_all_of(sandbox.id, "the sandbox has moved");
        // The new host fetches the last checkpoint while the processes end here, and need not wait
        // for the rest of the cleanup.
        let prepared = self.prepare_new_holder(Prefetch::EVERYTHING);
        let ended = async {
            // Unlocked as soon as this copy has ended, also if the new host takes longer.
            let mut state = state;
            state.running = None;
            host.backends.kill(&sandbox.instance_name()?).await?;
            self.report_left(reason).await;
            host.launcher.tear_down(sandbox, &mut state).await
        };
        tokio::join!(prepared, ended).1.map(|()| Attempt::Settled)
    }

    /// Commits at least the files of a sandbox whose last checkpoint has failed with `error`.
    async fn save_files(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
        error: HostError,
    ) -> Result<()> {
        if sandbox.record.require_processes {
            return Err(error);
        }
        save_instance(self.host, sandbox, state, "drain", Processes::IfPossible).await?;
        note_lost_processes(self.host, sandbox, &error.message);
        Ok(())
    }

    /// A machine that will be taken away leaves no choice. Nor does a new registration: it may need
    /// our lock to end this copy, and no claim succeeds until it is done.
    fn must_leave(&self) -> bool {
        let membership = self.membership;
        membership.last_call.is_announced()
            || membership.lease.is_registering.load(Ordering::Acquire)
    }

    /// Sends what the sandbox has changed since its last checkpoint, while it goes on working. The
    /// checkpoint within the pause then has little to send.
    async fn copy_ahead(&self, sandbox: &Sandbox) {
        let (last_call, mut sent) = (&self.membership.last_call, Vec::new());
        // A machine that will be taken away has no time to send anything twice.
        while is_round_useful(&sent) && !last_call.is_announced() {
            let mut state = tokio::select! {
                state = sandbox.begin_turn_for(Occasion::Interval) => state,
                () = last_call.wait() => return,
            };
            if sent.is_empty() && !may_have_changed(sandbox, &mut state) {
                return;
            }
            // The last checkpoint tells of a failure that lasts.
            match take_checkpoint(self.host, sandbox, &mut state).await {
                Ok(turn) => sent.push(turn.stats.sent_bytes),
                Err(_) => return,
            }
        }
    }

    /// Ends what is left of the sandbox here after `error`, and lets another host run it. With
    /// `unless_running`, does nothing if a user has restored the sandbox here meanwhile.
    pub(super) async fn give_up(&self, error: &HostError, unless_running: bool) {
        let reason = shorten(&error.message, MAX_REASON);
        let Some(sandbox) = self.host.sandboxes.get(self.id) else {
            return self.report_left(&reason).await;
        };
        // Locked until the store knows, so that nobody restores it here in between.
        let mut state = sandbox.lock_turn_state().await;
        if unless_running && sandbox.running_here(&mut state).is_ok() {
            return;
        }
        while let Err(e) = self.host.launcher.tear_down(&sandbox, &mut state).await {
            let name = &sandbox.record.name;
            tracing::warn!(
                sandbox = %name, error = %e,
                "cannot end a copy, so no other host starts one"
            );
            tokio::time::sleep(RETRY).await;
        }
        self.report_left(&reason).await;
    }

    /// Waits until no interactive command runs and no agent waits for an answer. The result holds
    /// later ones back. Returns `None` if an evacuation cannot wait that long.
    async fn wait_for_calm<'s>(
        &self,
        sandbox: &'s Sandbox,
        search: &mut GapSearch,
    ) -> Option<(Boundary, CallGap<'s>)> {
        let calm = async {
            let commands = sandbox.running_commands();
            let ended = tokio::time::timeout(SILENT_WAIT, commands.wait_for_interactive()).await;
            if let Some(command) = commands.find_obstacle().filter(|_| ended.is_err()) {
                let what = format!("cannot move before the end of `{command}`");
                let why = "that command reads input from its client";
                note_trouble(self.host, sandbox, "sandbox.blocked", &what, why);
            }
            commands.wait_for_interactive().await;
            let gap = search.wait_for_gap(sandbox).await;
            let boundary = sandbox.order().add_boundary();
            boundary.begin_capture().await;
            (boundary, gap)
        };
        tokio::select! {
            biased;
            calm = calm => Some(calm),
            () = self.membership.last_call.wait() => None,
        }
    }

    /// Returns whether the store has meanwhile assigned the sandbox back to this host.
    async fn is_ours_again(&self) -> bool {
        let now = self.host.store.client.assignment(self.id).await;
        let now = now.ok().and_then(|info| info.assignment);
        now.is_some_and(|now| now.holder == self.membership.id().0[..] && now.leaving.is_empty())
    }

    /// Keeps a sandbox that cannot move or was moved back: claims it, and notes the new version of
    /// its assignment. Returns false if it must leave anyway.
    async fn take_back(&self, sandbox: &Sandbox, state: &mut TurnState, reason: &str) -> bool {
        let Ok(running) = sandbox.running_here(state) else {
            return false;
        };
        let reason = shorten(reason, MAX_REASON);
        let version = loop {
            if self.must_leave() {
                return false;
            }
            let (claims, needs) = (&self.host.claims, &sandbox.record.needs);
            match claims.claim_sandbox(self.id, needs, &reason).await {
                Ok(version) => break version,
                Err(e) if e.kind == ErrorKind::Unavailable => tokio::time::sleep(RETRY).await,
                // This host is draining, or others run the sandbox.
                Err(_) => return false,
            }
        };
        sandbox.note(LifeEvent::Claimed {
            assignment: version,
        });
        running.local.assignment = version;
        if let Err(e) = sandbox.dir.save(&running.local) {
            // A later daemon will restore the sandbox instead of adopting it.
            tracing::warn!(
                sandbox = %sandbox.record.name, error = %e,
                "cannot note that a sandbox stays"
            );
        }
        true
    }

    /// Tells the store that no copy runs here, then wakes the new holder. Retries while the store
    /// is unavailable; another error is only logged.
    async fn report_left(&self, reason: &str) {
        let (client, me) = (&self.host.store.client, self.membership.id());
        loop {
            // `true`: the sandbox stays `wanted`, so another host runs it.
            match client
                .leave_sandbox(me, self.assignment, true, reason)
                .await
            {
                Ok(()) => {
                    self.membership.request_renewal();
                    return self.wake_new_holder().await;
                }
                Err(e) if e.kind() == ErrorKind::Unavailable => tokio::time::sleep(RETRY).await,
                Err(e) => {
                    return tracing::warn!(error = %e, "cannot tell that this host left a sandbox");
                }
            }
        }
    }

    /// Lets the new holder fetch the sandbox's newest checkpoint.
    ///
    /// # Errors
    /// The new holder cannot run the sandbox, or does not answer.
    async fn prepare_new_holder(&self, request: Prefetch) -> Result<()> {
        let Some(addr) = self.find_new_holder().await? else {
            return Ok(());
        };
        let call = calls::prefetch_sandbox(&self.id.to_string(), &request);
        let fetched = self.membership.peers.ask(addr, call);
        tokio::select! {
            fetched = tokio::time::timeout(FETCH_TIME, fetched) => fetched.unwrap_or_else(|_| {
                let text = "the new host did not fetch the files in time";
                Err(HostError::new(ErrorKind::Unavailable, text))
            }),
            // This machine will be taken away: move now. The restore fetches what is missing.
            () = self.membership.last_call.wait() => Ok(()),
        }
    }

    /// Tells the new holder that it may start its copy.
    async fn wake_new_holder(&self) {
        if let Ok(Some(addr)) = self.find_new_holder().await {
            // A host that is asked for its sandbox looks for new assignments.
            let call = calls::show_sandbox(&self.id.to_string());
            let asked = self.membership.peers.ask(addr, call);
            let _ = tokio::time::timeout(WAKE_TIME, asked).await;
        }
    }

    async fn find_new_holder(&self) -> Result<Option<SocketAddr>> {
        let hosts = self.host.store.client.hosts().await?;
        let holder = hosts.iter().find(|host| host.id == self.assignment.holder);
        Ok(holder.and_then(|host| host.addr.parse().ok()))
    }
}

/// Returns whether processes have had time to work since the last checkpoint.
fn may_have_changed(sandbox: &Sandbox, state: &mut TurnState) -> bool {
    let Ok(has_jobs) = (sandbox.active_here(state)).map(|running| !running.jobs.is_empty()) else {
        return false;
    };
    state.previous.as_ref().is_some_and(|(_, manifest)| {
        let is_fresh = now_ms().saturating_sub(manifest.created_ms) <= FRESH_MS;
        !is_fresh && (has_jobs || manifest.processes.is_some())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_go_on_while_they_are_large_and_shrink() {
        let is_useful = |mib: &[u64]| is_round_useful(&Vec::from_iter(mib.iter().map(|n| n << 20)));
        assert!(is_useful(&[]) && is_useful(&[500]) && is_useful(&[500, 100]));
        assert!(!is_useful(&[1]) && !is_useful(&[500, 1]));
        assert!(!is_useful(&[500, 400]));
        assert!(!is_useful(&[500, 100, 20]));
    }
}
