//! The two things that a sandbox of the E2B gateway finds inside, on any host: a boot id of its
//! own, and its variables at envd's port. `launcher.rs` adds them.

use std::sync::{Arc, Weak};

use tidepool_e2b::{ENVD_PORT, is_gateway_record, serve_inside};
use tidepool_proto::SandboxId;
use tidepool_runtime::{Created, SandboxName};
use tokio_util::task::AbortOnDropHandle;

use crate::context::HostContext;
use crate::sandbox::Sandbox;
use crate::sandbox::record::SandboxRecord;

/// Lets a container that is about to start have a boot id of its own.
pub(super) async fn add_boot_id(
    host: &HostContext,
    sandbox: &Sandbox,
    name: &SandboxName,
    created: &Created,
) {
    let record = &sandbox.record;
    // The kernel mounts a new `/proc` in a nested namespace only if nothing covers the old one.
    if is_gateway_record(&record.annotation)
        && !record.spec.nested_namespaces
        && let Err(e) = host.runtime.mount_boot_id(name, created).await
    {
        tracing::warn!(sandbox = %record.name, error = %e, "a sandbox has the boot id of its host");
    }
}

/// Serves envd's port inside a sandbox, until the returned value is dropped.
pub(super) async fn open_envd_port(
    host: &Arc<HostContext>,
    sandbox: &Sandbox,
    name: &SandboxName,
) -> Option<AbortOnDropHandle<()>> {
    let record = &sandbox.record;
    if !is_gateway_record(&record.annotation) {
        return None;
    }
    let listener = match host.runtime.listen_inside(name, ENVD_PORT).await {
        Ok(listener) => listener,
        // A process took the port while no daemon ran. That is no reason to end its sandbox.
        Err(e) => {
            tracing::warn!(sandbox = %record.name, error = %e, "cannot serve /envs in a sandbox");
            return None;
        }
    };
    let (host, id) = (Arc::downgrade(host), sandbox.id);
    let read = move || read_annotation(host.clone(), id);
    let served = tokio::spawn(serve_inside(listener, record.name.clone(), read));
    Some(AbortOnDropHandle::new(served))
}

async fn read_annotation(host: Weak<HostContext>, id: SandboxId) -> Option<String> {
    let host = host.upgrade()?;
    let stored = host.store.client.sandbox(id).await.ok()??;
    Some(SandboxRecord::open(&host.store, &stored).ok()??.annotation)
}
