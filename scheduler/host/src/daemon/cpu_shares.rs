//! Masks a sandbox that others keep from its CPUs. `chores.rs` starts this.

use std::sync::Arc;

use tidepool_proto::api::SandboxState;

use crate::host::Host;

pub(super) fn start_sharing_cpus(host: &Arc<Host>) {
    let (owner, runtime) = (Arc::downgrade(host), tokio::runtime::Handle::current());
    (host.backends).start_sharing_cpus(host.config.mask_cpu_wait, move |name, incident| {
        // The names of instances and of a group's services begin with the sandbox's id.
        let id = name.as_str().get(..32).and_then(|id| id.parse().ok());
        if let Some((host, id)) = owner.upgrade().zip(id)
            && let Some(sandbox) = host.sandboxes.get(id)
            && sandbox.state() == SandboxState::Running
        {
            let _inside = runtime.enter();
            sandbox.report_incident(&host, incident);
        }
    });
}
