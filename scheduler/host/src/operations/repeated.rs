//! Answers to requests that come again because their first answer was lost. `create.rs` and
//! `fork.rs` call this when a name is taken, and `restore/` when it finds its key in the journal.

use std::sync::Arc;
use std::time::Instant;

use tidepool_host_client::calls;
use tidepool_proto::api::{RestoreInfo, SandboxInfo};
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{ErrorKind, ErrorReason, TurnNo};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::locator::Location;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::masks::{SHORT_WAIT, complete_mask};
use crate::operations::verification::verify_checkpoint;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;
use crate::sandbox::origin::Origin;

/// Returns the sandbox `name` if `refused` says that the name is taken and the same request
/// made that sandbox. Waits for a creation that is under way here.
pub(crate) async fn find_made(
    host: &Host,
    name: &str,
    origin: Option<&Origin>,
    refused: HostError,
) -> Result<Arc<Sandbox>> {
    let Some(origin) = origin.filter(|_| refused.kind == ErrorKind::Conflict) else {
        return Err(refused);
    };
    let sandbox = host
        .sandboxes
        .look_up(&SandboxRef::new(name))
        .await
        .map_err(|e| explain_absence(e, name))?;
    match &sandbox.record.origin {
        Some(made) if made == origin => {}
        Some(made) if made.key == origin.key => {
            return Err(HostError::conflict(format!(
                "key {} belongs to another request for {name}; choose another one, or repeat \
                 that request unchanged",
                origin.key
            )));
        }
        _ => return Err(refused),
    }
    // The creating task holds the lock until the sandbox is complete or deleted.
    drop(sandbox.lock_turn_state().await);
    let sandbox = host.sandboxes.get(sandbox.id);
    sandbox.ok_or_else(|| report_failed_try(name))
}

fn report_failed_try(name: &str) -> HostError {
    let text = format!("making {name} failed; repeat the request");
    HostError::new(ErrorKind::Unavailable, text)
}

/// The next holder of an unfinished sandbox deletes it, at any moment.
fn explain_absence(e: HostError, name: &str) -> HostError {
    if e.kind == ErrorKind::NotFound {
        report_failed_try(name)
    } else {
        e
    }
}

/// Gets a sandbox's description from its holder. Fails if its first turn is not committed yet.
pub(crate) async fn describe_complete(host: &Host, sandbox: &Sandbox) -> Result<SandboxInfo> {
    ask_holder(host, sandbox)
        .await
        .map_err(|e| explain_absence(e, &sandbox.record.name))
}

async fn ask_holder(host: &Host, sandbox: &Sandbox) -> Result<SandboxInfo> {
    let id = sandbox.id.to_string();
    let location = host.locator().locate_sandbox(&sandbox.id.into()).await?;
    let mut info = match (&host.membership, location) {
        (Some(membership), Location::At(remote)) => {
            let call = calls::show_sandbox(&id);
            membership.peers.ask(remote.addr, call).await?
        }
        _ => {
            let mut info = host.sandboxes.describe(sandbox);
            complete_mask(host, &mut info, SHORT_WAIT).await?;
            info
        }
    };
    if info.turn > TurnNo(0) {
        // During a failover, no host has read it yet.
        if info.checkpoint.is_none() {
            info.checkpoint = host
                .store
                .newest_turn(sandbox.id)
                .await?
                .map(|turn| turn.checkpoint);
        }
        return Ok(info);
    }
    let text = format!("{} is still being made; repeat the request", info.name);
    Err(HostError::unavailable(ErrorReason::Starting, text))
}

/// Answers a request that was carried out before. Nothing is restored or fetched for it. `first`
/// is the turn of the first request, unless that turn has expired.
pub(crate) fn describe_repeated(
    sandbox: SandboxInfo,
    first: Option<&TurnRecord>,
    since: Instant,
) -> Result<RestoreInfo> {
    let checkpoint = sandbox.checkpoint.ok_or_else(|| {
        HostError::not_found(format!("{} has no checkpoint any more", sandbox.name))
    })?;
    let mut incidents = first.map(TurnRecord::list_untold).unwrap_or_default();
    incidents.extend(first.map(|first| {
        let (turn, is_undone) = (first.turn, false);
        Disturbance::Replay { turn, is_undone }.judge()
    }));
    Ok(RestoreInfo {
        checkpoint,
        turn: sandbox.turn,
        sandbox,
        verified: true,
        contents_verified: Some(false),
        processes_restored: 0,
        processes_lost: None,
        ready_for_ms: None,
        masked: incidents.is_masked(),
        incidents,
        fetched_bytes: 0,
        salvaged: None,
        writes_not_undone: Vec::new(),
        fetch_ms: 0,
        duration_ms: since.elapsed().as_millis() as u64,
    })
}

/// Verifies the checkpoint of such an answer, since nothing tells whether the first try did.
pub(crate) async fn verify_repeated(
    host: &Host,
    info: &mut RestoreInfo,
    files_only: bool,
    report: &Reporter,
) -> Result<()> {
    let (store, which) = (&host.store, info.checkpoint.to_string());
    let (_, mut manifest) = store.resolve_checkpoint(info.sandbox.id, &which).await?;
    manifest.processes.take_if(|_| files_only);
    info.fetched_bytes = verify_checkpoint(store, &manifest, report).await?;
    info.contents_verified = Some(true);
    Ok(())
}
