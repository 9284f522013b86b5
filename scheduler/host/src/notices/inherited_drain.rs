//! Ends a drain that another machine has left on this host's id. Clones of one image use the same
//! id one after the other, and the store keeps the drain of a notice beyond its machine's end.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::hosts::HostState;

use crate::cluster::evacuation::change_own_state;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::state::boot::read_boot_id;
use crate::state::synced_file::write_synced;

const INTERVAL: Duration = Duration::from_millis(200);
/// Exists in the state directory while this host is not drained. It has the id of the boot.
const NOTE_FILE: &str = "undrained";

/// Keeps the note current until the daemon ends.
pub(super) async fn run(host: Arc<Host>) {
    let note = host.state.root().join(NOTE_FILE);
    let mut noted = None;
    while !host.launcher.is_closed() {
        match follow_drain(&host, &note, noted).await {
            Ok(is_draining) => noted = Some(is_draining),
            Err(e) => tracing::debug!(error = %e, "cannot note whether this host is drained"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns whether the host is draining.
async fn follow_drain(host: &Host, note: &Path, noted: Option<bool>) -> Result<bool> {
    let membership = host.require_membership()?;
    let is_draining = membership.moves.is_draining();
    if noted == Some(is_draining) {
        return Ok(is_draining);
    }
    let boot = read_boot_id().unwrap_or_default();
    let noted_boot = std::fs::read_to_string(note).ok();
    if !is_draining {
        write_synced(note, boot.as_bytes(), 0o600)?;
    } else if let Some(noted_boot) = noted_boot {
        if noted_boot != boot {
            let cause = "its drain was that of another machine with its id";
            change_own_state(host, HostState::Active, cause).await?;
        }
        std::fs::remove_file(note).context("removing the note that this host is not drained")?;
    }
    Ok(is_draining)
}
