//! Drives the [`LifeCycle`](tidepool_scheduler_core::life_cycle::LifeCycle) of a sandbox, and turns
//! its phase into the errors of requests. `operations/`, `host/` and `cluster/` report the events.

use tidepool_proto::ErrorReason;
use tidepool_proto::api::SandboxState;
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::MutexGuard;

use crate::error::{HostError, Result};
use crate::sandbox::{Public, RunningSandbox, Sandbox, TurnState};

impl Sandbox {
    /// Reports an event that leaves the turn state as it is.
    pub fn note(&self, event: LifeEvent) {
        self.handle_event(&mut self.public.lock(), event);
    }

    /// Reports an event. Readers see it together with the new turn state.
    pub fn advance(&self, state: &TurnState, event: LifeEvent) {
        let mut public = self.public.lock();
        Self::copy_to_public(state, &mut public);
        self.handle_event(&mut public, event);
    }

    /// Reports the end of a start. Readers never see a paused instance as running.
    pub(crate) fn finish_start(&self, state: &TurnState) {
        let paused = state.running.as_ref().is_some_and(|r| r.local.paused);
        let mut public = self.public.lock();
        Self::copy_to_public(state, &mut public);
        self.handle_event(&mut public, LifeEvent::Started);
        self.handle_event(&mut public, LifeEvent::SetPaused(paused));
    }

    fn handle_event(&self, public: &mut Public, event: LifeEvent) {
        if let Err(refused) = public.life.handle(event) {
            tracing::error!(sandbox = %self.record.name, ?refused, "invalid step of a life cycle");
        }
    }

    /// Locks the public state. Init may have died before its `DeathWatch` reports that.
    pub(super) fn look(&self) -> parking_lot::MutexGuard<'_, Public> {
        let mut public = self.public.lock();
        if public.instance.as_ref().is_some_and(|i| !i.is_alive()) {
            self.handle_event(&mut public, LifeEvent::InitEnded);
        }
        public
    }

    pub fn state(&self) -> SandboxState {
        self.look().life.state()
    }

    /// As [`Self::state`], for loops over all sandboxes. It does not ask the kernel about init, so
    /// it shows a death only once the `DeathWatch` has reported that.
    pub fn noted_state(&self) -> SandboxState {
        self.public.lock().life.state()
    }

    /// Returns false if the last look has found it on another host, or on its way to a host.
    pub(crate) fn may_be_stopped(&self) -> bool {
        let reason = self.public.lock().life.explain_absence();
        matches!(reason, ErrorReason::Dead | ErrorReason::Interrupted)
    }

    pub fn is_asleep(&self) -> bool {
        self.sleep.since_ms().is_some() && self.state() == SandboxState::Dead
    }

    /// Returns the version of the assignment under which it was started here; 0 without a cluster.
    pub fn assignment(&self) -> u64 {
        self.public.lock().life.assignment()
    }

    /// Returns, once, whether the last death calls for a restore.
    pub fn take_due_restore(&self) -> bool {
        self.public.lock().life.take_due_restore()
    }

    /// Locks the state of a dead sandbox. Returns nothing if it runs, or was restored meanwhile.
    pub async fn lock_dead(&self) -> Option<MutexGuard<'_, TurnState>> {
        let is_dead = || self.state() == SandboxState::Dead;
        if !is_dead() {
            return None;
        }
        let state = self.lock_turn_state().await;
        is_dead().then_some(state)
    }

    /// Returns the running sandbox, or an error that says where it is.
    pub fn running_here<'a>(&self, state: &'a mut TurnState) -> Result<&'a mut RunningSandbox> {
        let runs = self.state() != SandboxState::Dead;
        let running = state.running.as_mut().filter(|_| runs);
        running.ok_or_else(|| self.describe_absence())
    }

    /// As [`Self::running_here`], for work that a paused sandbox cannot do.
    pub fn active_here<'a>(&self, state: &'a mut TurnState) -> Result<&'a mut RunningSandbox> {
        let running = self.running_here(state)?;
        if running.local.paused {
            return Err(self.describe_pause());
        }
        Ok(running)
    }

    /// Returns the instance if its init can answer.
    pub fn find_thawed<'a>(&self, state: &'a TurnState) -> Option<&'a RunningSandbox> {
        let is_thawed = self.state() == SandboxState::Running;
        state.running.as_ref().filter(|_| is_thawed)
    }

    pub fn describe_pause(&self) -> HostError {
        let name = &self.record.name;
        let text = format!("{name} is paused; to continue, run `tidepool sandbox resume {name}`");
        HostError::conflict(text).because(ErrorReason::Paused)
    }

    /// Makes the error of a request that finds no instance here.
    pub fn describe_absence(&self) -> HostError {
        let (name, reason) = (&self.record.name, self.look().life.explain_absence());
        let text = match reason {
            ErrorReason::Moved => format!("{name} has moved to another host; repeat the request"),
            ErrorReason::Starting => format!("{name} does not run yet; repeat the request"),
            _ if self.is_asleep() => format!("{name} sleeps; a command wakes it"),
            _ => format!(
                "{name} is not running; `tidepool start {name}` or `tidepool restore {name}` \
                 brings it back"
            ),
        };
        HostError::unavailable(reason, text)
    }
}
