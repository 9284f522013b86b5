//! Tells the store about each reference to a sandbox that does not run, so that a retention rule
//! counts from that use. See `docs/design/116-uses-and-pauses.md`.

use tidepool_proto::{ErrorKind, SandboxId};

use crate::error::{HostError, Result};
use crate::host::Host;

/// Call this before the sandbox's checkpoints are read. A use that cannot be noted does not happen.
pub(crate) async fn note_use(host: &Host, id: SandboxId) -> Result<()> {
    // The stop or the sleep of a sandbox that runs here will be later than this use.
    if (host.sandboxes.get(id)).is_some_and(|sandbox| sandbox.instance().is_some()) {
        return Ok(());
    }
    match host.store.client.note_use(id).await {
        // The caller finds the sandbox missing.
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        noted => noted.map_err(|e| HostError::from(e).context("noting the use of the sandbox")),
    }
}
