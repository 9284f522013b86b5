//! The two things that a sandbox of the E2B gateway finds inside, on any host: a boot id of its
//! own, and its variables at envd's port. `launcher.rs` adds them.

use std::sync::{Arc, Weak};

use tidepool_basics::tasks;
use tidepool_e2b::{ENVD_PORT, is_gateway_record, serve_inside};
use tidepool_proto::SandboxId;
use tidepool_proto::teams::strip_team;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::instance::Instance;
use crate::context::HostContext;
use crate::sandbox::Sandbox;
use crate::sandbox::members::find_member;
use crate::sandbox::record::SandboxRecord;

/// Returns whether a sandbox should have a boot id of its own.
pub(super) fn wants_boot_id(record: &SandboxRecord) -> bool {
    is_gateway_record(&record.annotation)
}

/// Serves envd's port inside a sandbox, until the returned value is dropped.
pub(super) async fn open_envd_port(
    host: &Arc<HostContext>,
    sandbox: &Sandbox,
    instance: &dyn Instance,
) -> Option<AbortOnDropHandle<()>> {
    let record = &sandbox.record;
    if !is_gateway_record(&record.annotation) {
        return None;
    }
    let listener = match find_member(instance, None).inside.listen(ENVD_PORT).await {
        Ok(listener) => listener,
        // A process took the port while no daemon ran. That is no reason to end its sandbox.
        Err(e) => {
            tracing::warn!(sandbox = %record.name, error = %e, "cannot serve /envs in a sandbox");
            return None;
        }
    };
    let (host, id) = (Arc::downgrade(host), sandbox.id);
    let read = move || read_annotation(host.clone(), id);
    let served = tasks::spawn(serve_inside(
        listener,
        strip_team(&record.name).to_owned(),
        read,
    ));
    Some(AbortOnDropHandle::new(served))
}

async fn read_annotation(host: Weak<HostContext>, id: SandboxId) -> Option<String> {
    let host = host.upgrade()?;
    let stored = host.store.client.sandbox(id).await.ok()??;
    Some(SandboxRecord::open(&host.store, &stored).ok()??.annotation)
}
