//! The turns of frozen instances. `operations/pause.rs` saves a paused sandbox here, and `idle.rs`
//! does so after a failure. The last turn of an instance freezes it here.

use std::sync::Arc;

use tidepool_proto::api::SandboxState;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::context::HostContext;
use crate::error::Result;
use crate::key::generate_key;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::turn::command::FinishedCommand;

impl Sandbox {
    /// Freezes an instance for its last turn. The next instance would repeat all later work.
    pub(super) async fn freeze_until_end(
        &self,
        host: &HostContext,
        running: &mut RunningSandbox,
    ) -> Result<()> {
        if self.state() == SandboxState::Paused {
            return Ok(());
        }
        self.freeze_instance(host, running).await?;
        self.note(LifeEvent::SetPaused(true));
        Ok(())
    }

    /// Freezes an instance so that a new lease does not thaw it.
    pub(crate) async fn freeze_instance(
        &self,
        host: &HostContext,
        running: &mut RunningSandbox,
    ) -> Result<()> {
        // A thread that waits for a file of its image cannot be frozen.
        for (_, image) in self.record.list_images() {
            host.images.local.wait_for_requests(image).await;
        }
        let _freezer = host.lock_freezer(&self.dir.0).await?;
        running.instance.pause().await?;
        running.mark_paused(host);
        Ok(())
    }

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
        // It is also the last checkpoint, if the instance ends in this pause.
        let turn = FinishedCommand {
            is_whole: true,
            ..FinishedCommand::of_work(generate_key("pause"), "(pause)".into())
        };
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
