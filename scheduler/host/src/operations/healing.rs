//! Gives a running sandbox a whole checkpoint if its newest one lacks chunks. `daemon/health.rs`
//! learns of such sandboxes from the store.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tidepool_proto::api::SandboxState;

use crate::error::Result;
use crate::host::Host;
use crate::key::generate_key;
use crate::sandbox::Sandbox;
use crate::turn::command::FinishedCommand;

/// The pause after a failure is this many times as long as the attempt.
const PAUSE_FACTOR: u32 = 10;

/// Knows the sandboxes that are being healed.
#[derive(Default)]
pub(crate) struct Healer(Arc<Mutex<HashSet<SandboxId>>>);

impl Healer {
    /// Heals those of the sandboxes that run here, in the background.
    pub(crate) fn heal_sandboxes(&self, host: &Arc<Host>, broken: &[SandboxId]) {
        for sandbox in broken.iter().filter_map(|id| host.sandboxes.get(*id)) {
            let is_here = matches!(
                sandbox.state(),
                SandboxState::Running | SandboxState::Paused
            );
            if !is_here || !self.0.lock().insert(sandbox.id) {
                continue;
            }
            let (host, under_way, began) = (host.clone(), self.0.clone(), Instant::now());
            tasks::spawn(async move {
                if let Err(e) = heal_sandbox(&host, &sandbox).await {
                    let name = &sandbox.record.name;
                    tracing::warn!(sandbox = %name, error = %e, "cannot take a whole checkpoint");
                    tokio::time::sleep(began.elapsed() * PAUSE_FACTOR).await;
                }
                under_way.lock().remove(&sandbox.id);
            });
        }
    }
}

async fn heal_sandbox(host: &Host, sandbox: &Sandbox) -> Result<()> {
    // The store's list is some seconds old.
    let Some(head) = sandbox.info().checkpoint else {
        return Ok(());
    };
    if !host.store.client.is_broken(sandbox.id, head).await? {
        return Ok(());
    }
    sandbox.wait_for_deferred_checkpoint().await;
    let mut state = sandbox.begin_turn().await;
    sandbox.running_here(&mut state)?;
    state.forget_observations();
    // If the dump fails, the files alone are better than a checkpoint that cannot be restored.
    let turn = FinishedCommand::of_work(generate_key("healing"), "(healing)".into());
    sandbox.turns(host).end_turn(&mut state, turn, None).await?;
    tracing::info!(sandbox = %sandbox.record.name, "replaced a checkpoint that lacked chunks");
    Ok(())
}
