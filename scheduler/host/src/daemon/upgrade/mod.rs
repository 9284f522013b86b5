//! Brings the state of an older release up to date, once. `startup.rs` calls [`upgrade_state`]
//! before it reads any sandbox.
//!
//! Each step can be repeated, so the next start finishes an upgrade that was cut short.

mod old_sandboxes;
mod sealing;

use crate::context::HostContext;
use crate::error::{Context, Result};
use crate::state::layout;

/// Upgrades the state directory, and the records that its release has left in the store.
pub(super) async fn upgrade_state(host: &HostContext) -> Result<()> {
    let needs_upgrade = host.state.needs_upgrade;
    if needs_upgrade || host.config.seal_records {
        let sealed = sealing::seal_records(&host.store).await;
        sealed.context("sealing the records of an older release")?;
    }
    if !needs_upgrade {
        return Ok(());
    }
    old_sandboxes::link_old_sandboxes(&host.state, &host.disks.trash)?;
    if let Err(e) = host.backends.upgrade_state().await {
        // A full store must not keep the daemon from starting: only a daemon can free space.
        tracing::warn!(error = %e, "cannot share older init programs, the next start tries again");
        return Ok(());
    }
    tracing::info!("upgraded the state of an older release");
    layout::mark_present(host.state.root())
}
