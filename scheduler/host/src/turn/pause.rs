//! Saves a paused sandbox. `operations/pause.rs` calls this, and `idle.rs` after a failure.

use std::sync::Arc;

use crate::context::HostContext;
use crate::error::Result;
use crate::key::generate_key;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::command::FinishedCommand;

impl Sandbox {
    /// Tells the store of this instance's pause, unless it has none or is saved.
    pub(crate) async fn announce_pause(&self, host: &HostContext, state: &TurnState) -> Result<()> {
        let Some(since_ms) = state.find_unsaved_pause() else {
            return Ok(());
        };
        self.write_pause(&host.store, state.epoch, Some(since_ms))
            .await
    }

    /// Announces the pause and takes its checkpoint. Returns false if that checkpoint fails:
    /// `capture_error` then has the reason.
    pub(crate) async fn save_pause(
        &self,
        host: &Arc<HostContext>,
        state: &mut TurnState,
    ) -> Result<bool> {
        if state.find_unsaved_pause().is_none() {
            return Ok(true);
        }
        self.announce_pause(host, state).await?;
        let turn = FinishedCommand::of_work(generate_key("pause"), "(pause)".into());
        if self.end_turn(host, state, turn, None).await.is_err() {
            return Ok(false);
        }
        let local = &mut self.running_here(state)?.local;
        local.is_pause_saved = true;
        self.dir.save(local).map(|()| true)
    }
}

impl TurnState {
    /// Returns the start of a pause that has no checkpoint yet.
    pub(crate) fn find_unsaved_pause(&self) -> Option<u64> {
        let local = &self.running.as_ref()?.local;
        (local.paused && !local.is_pause_saved).then_some(local.paused_ms)
    }
}
