//! The running instance of a sandbox that an agent's request came from. `checkpoint.rs` and
//! `turn.rs` commit through it, so that nothing is committed for an instance that has ended.

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::ErrorKind;
use tokio::sync::MutexGuard;

use crate::backend::instance::Instance;
use crate::config::SlowCheckpoint;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::{Sandbox, TurnState};
use crate::store::journal::Journal;

/// The time between two tries of a commit that an agent has to wait for.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct AgentInstance {
    pub(super) host: Arc<HostContext>,
    pub(super) sandbox: Arc<Sandbox>,
    /// Tells this instance from one that was restored meanwhile.
    pub(super) handle: Arc<dyn Instance>,
    pub(super) journal: Arc<Journal>,
}

impl AgentInstance {
    pub(super) async fn lock_state(&self) -> Result<MutexGuard<'_, TurnState>> {
        let state = self.sandbox.lock_turn_state().await;
        if !self.sandbox.runs_as(&*self.handle) {
            let text = "the agent's copy of the sandbox has ended";
            return Err(HostError::new(ErrorKind::Fenced, text));
        }
        Ok(state)
    }

    pub(super) fn must_succeed(&self) -> bool {
        self.host.config.answers.slow_checkpoint == SlowCheckpoint::Block
    }

    /// Tries a commit. With `--slow-checkpoint block`, retries while it `is_awaited` and not
    /// `Fenced`. `commit` is told whether an earlier try has failed.
    pub(super) async fn retry_commit<T, F>(
        &self,
        is_awaited: impl Fn() -> bool,
        commit: impl Fn(bool) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut is_retry = false;
        loop {
            match commit(std::mem::replace(&mut is_retry, true)).await {
                Err(e) if e.kind != ErrorKind::Fenced && self.must_succeed() && is_awaited() => {
                    tokio::time::sleep(RETRY).await;
                }
                done => return done,
            }
        }
    }
}
