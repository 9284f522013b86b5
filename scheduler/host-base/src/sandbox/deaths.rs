//! Sandboxes that die by themselves. After lack of memory they are restored.
//!
//! A sandbox lives as long as its init. A [`DeathWatch`] waits for the end of init, and
//! `operations/deaths.rs` finds the reason. An end that a user asked for is no death.

use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

use crate::backend::instance::Instance;

/// Tells the daemon when the init of a sandbox ends. Dropping it ends the watch.
pub(crate) struct DeathWatch(AbortHandle);

impl DeathWatch {
    pub(crate) fn start(
        id: SandboxId,
        instance: Arc<dyn Instance>,
        deaths: UnboundedSender<SandboxId>,
    ) -> Self {
        let task = tasks::spawn(async move {
            instance.wait_for_end().await;
            let _ = deaths.send(id);
        });
        Self(task.abort_handle())
    }
}

impl Drop for DeathWatch {
    fn drop(&mut self) {
        self.0.abort();
    }
}
