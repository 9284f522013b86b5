//! The turns of frozen instances. `operations/pause.rs` saves a paused sandbox here, and `idle.rs`
//! does so after a failure. The last turn of an instance freezes it here.

use std::time::Duration;

use tidepool_proto::api::SandboxState;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::error::{HostError, Obstacle, Result};
use crate::key::generate_key;
use crate::sandbox::{RunningSandbox, TurnState};
use crate::turn::Turns;
use crate::turn::command::FinishedCommand;

/// The time in which the proxy sees a connection or a request from just before a freeze.
const ARRIVAL_TIME: Duration = Duration::from_millis(10);

impl Turns<'_> {
    /// Freezes an instance for its last turn. The next instance would repeat all later work.
    ///
    /// # Errors
    /// With `yields_to_call`, a call to a model is open. The instance is frozen then too.
    pub(super) async fn freeze_until_end(
        self,
        running: &mut RunningSandbox,
        yields_to_call: bool,
    ) -> Result<()> {
        if self.sandbox.state() == SandboxState::Paused {
            return Ok(());
        }
        self.freeze_instance(running).await?;
        self.sandbox.note(LifeEvent::SetPaused(true));
        if let Some(proxy) = running.proxy.as_ref().filter(|_| yields_to_call) {
            tokio::time::sleep(ARRIVAL_TIME).await;
            if proxy.calls.has_open_call() {
                let error = HostError::conflict("its agent has begun another call to its model");
                return Err(error.hindered_by(Obstacle::BegunCall));
            }
        }
        Ok(())
    }

    /// Freezes an instance so that a new lease does not thaw it.
    pub async fn freeze_instance(self, running: &mut RunningSandbox) -> Result<()> {
        // A thread that waits for a file of its image cannot be frozen.
        for (_, image) in self.sandbox.record.list_images() {
            self.host.images.local.wait_for_requests(image).await;
        }
        let _freezer = self.host.lock_freezer(&self.sandbox.dir.0).await?;
        running.instance.pause().await?;
        running.mark_paused(self.host);
        Ok(())
    }

    /// Tells the store of this instance's pause, unless it has none or is saved.
    pub async fn announce_pause(self, state: &TurnState) -> Result<()> {
        let Some(since_ms) = state.find_unsaved_pause() else {
            return Ok(());
        };
        self.sandbox
            .in_store(&self.host.store)
            .write_pause(state.epoch, Some(since_ms))
            .await
    }

    /// Announces the pause and takes its checkpoint. Returns false if that checkpoint fails:
    /// `capture_error` then has the reason.
    pub async fn save_pause(self, state: &mut TurnState) -> Result<bool> {
        if state.find_unsaved_pause().is_none() {
            return Ok(true);
        }
        self.announce_pause(state).await?;
        // It is also the last checkpoint, if the instance ends in this pause.
        let turn = FinishedCommand {
            is_whole: true,
            ..FinishedCommand::of_work(generate_key("pause"), "(pause)".into())
        };
        if self.end_turn(state, turn, None).await.is_err() {
            return Ok(false);
        }
        let local = &mut self.sandbox.running_here(state)?.local;
        local.is_pause_saved = true;
        self.sandbox.dir.save(local).map(|()| true)
    }
}

impl TurnState {
    /// Returns the start of a pause that has no checkpoint yet.
    pub(crate) fn find_unsaved_pause(&self) -> Option<u64> {
        let local = &self.running.as_ref()?.local;
        (local.paused && !local.is_pause_saved).then_some(local.paused_ms)
    }
}
