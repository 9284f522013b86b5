//! Finds the gap between two calls of an agent, in which a planned end of its instance or of the
//! daemon cuts no call. Moves, stops and sleeps wait here before `give_up.rs` saves the instance.

use std::time::Duration;

use futures::future::join_all;
use tidepool_egress::PATIENCE;
use tidepool_proto::api::SandboxState;
use tidepool_scheduler_core::awaited_calls::{CallKind, SIDE_CALL_MS};
use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, timeout, timeout_at};

use crate::host::Host;
use crate::sandbox::Sandbox;
use crate::sandbox::call_watch::ANY_CALL;

/// A stop yields to so many calls: one that began at any moment, and one that followed an answer.
const MAX_YIELDS: u32 = 2;
/// New connections wait meanwhile. The providers' SDKs give those up after 16 s.
const RESTART_PATIENCE: Duration = Duration::from_secs(10);

/// The tries of one planned stop.
#[derive(Default)]
pub(crate) struct GapSearch {
    tries: u32,
    deadline: Option<Instant>,
}

/// Holds new requests for a step back until it is dropped.
#[derive(Default)]
pub(crate) struct CallGap<'a> {
    no_requests: Option<RwLockWriteGuard<'a, ()>>,
    is_last_try: bool,
}

impl CallGap<'_> {
    /// Returns whether the stop thaws its instance and tries again if the next call has begun.
    pub(crate) fn yields_to_call(&self) -> bool {
        self.no_requests.is_some() && !self.is_last_try
    }
}

impl GapSearch {
    /// Waits until the sandbox's agent has read the responses of its model. It comes before the
    /// turn, since a response needs the turn's lock.
    pub(crate) async fn wait_for_gap<'a>(&mut self, sandbox: &'a Sandbox) -> CallGap<'a> {
        if sandbox.state() != SandboxState::Running {
            return CallGap::default();
        }
        let deadline = *self.deadline.get_or_insert(Instant::now() + PATIENCE);
        self.tries += 1;
        if let Some(calls) = sandbox.call_watch() {
            // A request that is not read yet counts as such a call too.
            let finished = calls.wait_for_calls(&[CallKind::Side]);
            let _ = timeout(Duration::from_millis(SIDE_CALL_MS), finished).await;
        }
        let no_requests = timeout_at(deadline, sandbox.model_requests.write()).await;
        CallGap {
            no_requests: no_requests.ok(),
            is_last_try: self.tries > MAX_YIELDS,
        }
    }
}

/// Gives the open calls of all sandboxes some time before the daemon ends, and the sandboxes go on.
pub(crate) async fn finish_calls_before_restart(host: &Host) {
    let sandboxes = host.sandboxes.list();
    sandboxes.iter().for_each(|own| own.close_model_proxy());
    let running = (sandboxes.iter()).filter(|own| own.state() == SandboxState::Running);
    let watches = Vec::from_iter(running.filter_map(|own| own.call_watch()));
    let finished = join_all(watches.iter().map(|calls| calls.wait_for_calls(ANY_CALL)));
    let _ = timeout(RESTART_PATIENCE, finished).await;
}
