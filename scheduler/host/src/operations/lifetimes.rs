//! The time to live in the record of a sandbox. Any host renews it, and `daemon/expiry.rs` ends
//! it. See `docs/design/89-lifetimes.md`.

use tidepool_proto::api::{CreateSandbox, Lifetime, OnExpiry, RenewSandbox, Renewal};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_scheduler_core::expiry::{Sighting, renew_lifetime};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::annotations::load_record;
use crate::sandbox::Sandbox;
use crate::sandbox::record::SandboxRecord;

/// Returns the lifetime of a new sandbox.
pub(crate) fn begin_lifetime(request: &CreateSandbox) -> Result<Option<Lifetime>> {
    let request = RenewSandbox {
        ttl_s: request.ttl_s,
        on_expiry: request.on_expiry,
    };
    renew_lifetime(None, request, now_ms()).map_err(HostError::invalid)
}

/// Returns the lifetime of a new fork: that of its parent, from now on.
pub(crate) fn inherit_lifetime(parent: &Sandbox) -> Option<Lifetime> {
    parent
        .settings
        .lifetime()
        .map(|lifetime| lifetime.renew(now_ms()))
}

/// Begins the time to live of a sandbox anew. It neither wakes the sandbox nor asks its host.
pub(crate) async fn renew_sandbox(
    host: &Host,
    which: &SandboxRef,
    request: RenewSandbox,
) -> Result<(SandboxId, Renewal)> {
    loop {
        let (stored, mut record) = load_record(host, which).await?;
        if record.has_expired {
            let text = format!("{} has expired, and is being removed", record.name);
            return Err(HostError::conflict(text));
        }
        let old = record.lifetime;
        record.lifetime = renew_lifetime(old, request, now_ms()).map_err(HostError::invalid)?;
        if record.lifetime != old {
            let meta = record.seal(&host.store);
            match host.store.client.swap_sandbox_meta(&stored, meta).await {
                // The record has changed, or the sandbox was restored meanwhile.
                Err(e) if matches!(e.kind(), ErrorKind::Conflict | ErrorKind::Fenced) => continue,
                swapped => swapped?,
            }
            if let Some(sandbox) = host.sandboxes.get(stored.id) {
                sandbox.learn_record(stored.meta_version + 1, &record);
            }
        }
        let (sandbox, lifetime) = (record.name, record.lifetime);
        return Ok((stored.id, Renewal { sandbox, lifetime }));
    }
}

/// Returns the record of an expired sandbox, unless that was renewed or removed since. Before a
/// removal, marks the record: a renewal that has succeeded must keep its sandbox.
pub(crate) async fn confirm_expiry(
    host: &Host,
    expired: &Sighting,
) -> Result<Option<SandboxRecord>> {
    let Some(stored) = host.store.client.sandbox(expired.id).await? else {
        return Ok(None);
    };
    let record = SandboxRecord::open(&host.store, &stored)?;
    let Some(mut record) = record.filter(|record| record.lifetime == Some(expired.lifetime)) else {
        return Ok(None);
    };
    if expired.lifetime.on_expiry == OnExpiry::Remove && !record.has_expired {
        record.has_expired = true;
        let meta = record.seal(&host.store);
        host.store.client.swap_sandbox_meta(&stored, meta).await?;
    }
    Ok(Some(record))
}
