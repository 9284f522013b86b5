//! Follows the calls that the programs of one instance make to their model, and masks the sandbox
//! if they do not repeat a cut call. `agent/` opens the calls, and turns note them in their
//! checkpoints. See `docs/design/112-model-calls.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::api::{Incident, SandboxState};
use tidepool_proto::mask::Disturbance;
use tidepool_runtime::{ListenerPlace, SandboxError};
use tidepool_scheduler_core::awaited_calls::{AwaitedCalls, CallId, CallKind, CutCause};
use tidepool_scheduler_core::awaited_calls::{REPEAT_MS, UNREAD};
use tokio::sync::watch;

use crate::context::HostContext;
use crate::disks::daemon_note::DaemonNote;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;
use crate::sandbox::Sandbox;
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::members::INIT_TIME;

pub const ANY_CALL: &[CallKind] = &[CallKind::Step, CallKind::Side];
/// The time between two looks for a program that could still repeat a call.
const PROGRAM_POLL: Duration = Duration::from_millis(250);

pub struct CallWatch {
    calls: watch::Sender<AwaitedCalls>,
    /// It has the names of the calls.
    note: DaemonNote,
    since: Instant,
    has_daemon_ended: Arc<AtomicBool>,
}

impl CallWatch {
    /// `of_checkpoint` has the calls of the restored processes. It is `None` for an adoption.
    pub(crate) fn start(
        host: &HostContext,
        dir: &SandboxDir,
        of_checkpoint: Option<Vec<u64>>,
    ) -> Result<Arc<Self>> {
        let (note, line) = DaemonNote::open(dir, "calls")?;
        let noted = Vec::from_iter(line.split(' ').filter_map(|name| name.parse().ok()));
        let (names, cause) = match of_checkpoint {
            Some(names) => (names, CutCause::Restore),
            None => (noted, CutCause::Restart),
        };
        let this = Arc::new(Self {
            calls: watch::Sender::default(),
            note,
            since: Instant::now(),
            has_daemon_ended: host.has_ended.clone(),
        });
        for name in names {
            this.update(|calls, now| calls.add_cut(name, cause, now));
        }
        Ok(this)
    }

    /// It begins late, so that a call of the time 0 is overdue.
    fn now_ms(&self) -> u64 {
        REPEAT_MS + self.since.elapsed().as_millis() as u64
    }

    fn update<T>(&self, change: impl FnOnce(&mut AwaitedCalls, u64) -> T) -> T {
        let mut result = None;
        self.calls.send_modify(|calls| {
            let (before, now) = (calls.list(0), self.now_ms());
            result = Some(change(calls, now));
            let names = calls.list(now);
            if names != before {
                let line = String::from_iter(names.values().map(|name| format!("{name} ")));
                self.note.write(&line);
            }
        });
        result.expect("the change has run")
    }

    pub(crate) fn begin_call(self: &Arc<Self>, name: u64, kind: CallKind) -> WatchedCall {
        let (id, repeats) = self.update(|calls, now| calls.begin(name, kind, now));
        WatchedCall {
            watch: self.clone(),
            id,
            is_in_checkpoint: repeats == Some(CutCause::Restore),
            outcome: Outcome::Left,
        }
    }

    /// Notes a connection that has found no daemon. Its client may give up before a daemon answers.
    pub(crate) fn note_waiting_connection(&self) {
        self.update(|calls, now| calls.add_cut(UNREAD, CutCause::Restart, now));
    }

    /// Lets the connections to a listener wait for the next daemon. Without that, they are refused.
    pub(crate) async fn let_connections_wait(
        &self,
        listener: Result<ListenerPlace, SandboxError>,
        is_adopted: bool,
    ) {
        if let Ok(listener) = &listener
            && is_adopted
            && listener.has_kept_connection_waiting().await
        {
            self.note_waiting_connection();
        }
        tasks::spawn(async move {
            if let Err(error) = async { listener?.let_connections_wait().await }.await {
                tracing::warn!(%error, "calls to a model cannot wait for a restart of the daemon");
            }
        });
    }

    /// See [`AwaitedCalls::list`].
    pub fn list(&self) -> BTreeMap<CallId, u64> {
        self.calls.borrow().list(self.now_ms())
    }

    pub fn has_open_call(&self) -> bool {
        self.calls.borrow().has_open_call(ANY_CALL, self.now_ms())
    }

    /// Waits until no call of these kinds is open. The caller limits that time.
    pub async fn wait_for_calls(&self, kinds: &[CallKind]) {
        let is_over = |calls: &AwaitedCalls| !calls.has_open_call(kinds, self.now_ms());
        let _ = self.calls.subscribe().wait_for(is_over).await;
    }

    /// See [`AwaitedCalls::note_kill`].
    pub fn note_kill(&self) {
        self.update(AwaitedCalls::note_kill);
    }

    pub fn restart_waits(&self) {
        self.update(AwaitedCalls::restart_waits);
    }

    /// Returns the incident of a cut call that was not repeated in time.
    pub(crate) fn take_incident(&self) -> Option<Incident> {
        let why = match self.update(AwaitedCalls::take_overdue)? {
            CutCause::Restore => "a restore had cut it",
            CutCause::Restart => "a restart of the daemon had cut it",
            CutCause::Hold => "the host had held its answer back for too long",
        };
        Some(Disturbance::CutCall { why }.judge())
    }

    fn is_undecided(&self, calls: &AwaitedCalls) -> bool {
        calls.find_deadline().is_some_and(|at| at > self.now_ms())
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    /// The client has hung up by its own choice, or the model has failed.
    Left,
    Answered,
    Cut,
}

/// An open call. Dropping it ends the call with its `outcome`.
pub(crate) struct WatchedCall {
    watch: Arc<CallWatch>,
    id: CallId,
    /// The processes of the restored checkpoint were waiting for this call.
    pub(crate) is_in_checkpoint: bool,
    pub(crate) outcome: Outcome,
}

impl Drop for WatchedCall {
    fn drop(&mut self) {
        let is_ending = self.watch.has_daemon_ended.load(Ordering::Relaxed);
        let cause = match self.outcome {
            Outcome::Answered => None,
            Outcome::Cut => Some(CutCause::Hold),
            Outcome::Left => is_ending.then_some(CutCause::Restart),
        };
        (self.watch).update(|calls, now| calls.end(self.id, cause, now));
    }
}

impl Sandbox {
    /// Waits until each cut call is repeated, or is known to mask. A result waits for this, since
    /// it may tell a reward. The caller holds no turn, which the repeated call may need.
    pub async fn wait_for_repeated_calls(&self) {
        while let Some(watch) = self.find_undecided_calls() {
            let has_programs = tokio::time::timeout(INIT_TIME, self.has_programs()).await;
            if has_programs == Ok(false) {
                return watch.update(|calls, _| calls.restart_waits(0));
            }
            let mut calls = watch.calls.subscribe();
            let repeated = calls.wait_for(|calls| !watch.is_undecided(calls));
            let _ = tokio::time::timeout(PROGRAM_POLL, repeated).await;
        }
    }

    /// Begins the turn of a result, once no cut call is undecided.
    pub async fn begin_turn_of_result(&self) -> TurnGuard<'_> {
        loop {
            self.wait_for_repeated_calls().await;
            // A planned stop may have ended that wait with its freeze, and has thawed again by now.
            let guard = self.begin_turn().await;
            if self.find_undecided_calls().is_none() {
                return guard;
            }
        }
    }

    pub fn find_undecided_calls(&self) -> Option<Arc<CallWatch>> {
        let watch = self
            .call_watch()
            .filter(|_| self.state() == SandboxState::Running)?;
        let is_undecided = watch.is_undecided(&watch.calls.borrow());
        is_undecided.then_some(watch)
    }

    async fn has_programs(&self) -> bool {
        for member in self.list_members() {
            let processes = member.inside.list_processes().await;
            if !processes.is_ok_and(|all| all.iter().all(|process| process.pid == 1)) {
                return true;
            }
        }
        false
    }
}
