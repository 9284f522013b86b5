//! Take-overs: a new client shuts the earlier clients of a sandbox out. The API calls this. See
//! `docs/design/111-restarted-trainers.md`.

use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::ids::valid_label;
use tidepool_proto::{ErrorKind, ErrorReason};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::annotations::load_record;
use crate::operations::masks::{HANDLE_WAIT, complete_mask};
use crate::sandbox::Sandbox;

const MAX_OWNER_BYTES: usize = 64;

/// Makes `owner` the only client of those that name an owner. It does not wake the sandbox.
pub(crate) async fn take_over(
    host: &Host,
    which: &SandboxRef,
    owner: String,
) -> Result<SandboxInfo> {
    if !valid_label(&owner, MAX_OWNER_BYTES) {
        return Err(HostError::invalid(format!(
            "\"{owner:.80}\" cannot name an owner: use 1 to {MAX_OWNER_BYTES} letters, digits and \
             . _ -, beginning with a letter or digit"
        )));
    }
    let (id, version, record) = loop {
        let (stored, mut record) = load_record(host, which).await?;
        record.owner = Some(owner.clone());
        let meta = record.seal(&host.store);
        match host.store.client.swap_sandbox_meta(&stored, meta).await {
            // The record has changed, or the sandbox was restored meanwhile.
            Err(e) if matches!(e.kind(), ErrorKind::Conflict | ErrorKind::Fenced) => continue,
            swapped => swapped?,
        }
        break (stored.id, stored.meta_version + 1, record);
    };
    // A host that has got the sandbox meanwhile may have read the old record. A retry goes there.
    let sandbox = host.locator().find_here(&id.into()).await?;
    sandbox.learn_record(version, &record);
    let mut info = host.sandboxes.describe(&sandbox);
    complete_mask(host, &mut info, HANDLE_WAIT).await?;
    Ok(info)
}

/// Refuses the request of a client that knows `owner`, if another client has taken over since.
pub(crate) async fn check_owner(host: &Host, sandbox: &Sandbox, owner: &str) -> Result<()> {
    let is_refused = || sandbox.settings.owner().is_some_and(|own| own != owner);
    // Each take-over passes the host that runs the sandbox.
    let is_here = matches!(
        sandbox.state(),
        SandboxState::Running | SandboxState::Paused
    );
    if !is_here || is_refused() {
        sandbox.in_store(&host.store).load_record().await?;
    }
    if is_refused() {
        let name = &sandbox.record.name;
        let text =
            format!("another client has taken {name} over; leave the sandbox to that client");
        return Err(HostError::conflict(text).because(ErrorReason::TakenOver));
    }
    Ok(())
}
