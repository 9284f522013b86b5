//! Agents whose turns follow their conversation with a model: `docs/design/62-model-proxy.md`.
//!
//! A sandbox that was created with an agent's profile has a model proxy. For each request of a
//! turn, the proxy calls the [`keeper`], which begins a checkpoint and returns a [`gate`] for the
//! answer. [`turn`] commits both, [`journal`] finds answers again, and [`sockets`] sees when the
//! agent has read one.

mod gate;
pub(crate) mod journal;
mod keeper;
mod sockets;
mod turn;

use std::collections::BTreeMap;
use std::sync::Arc;

use tidepool_model_proxy::{ModelProxy, Services};
use tidepool_proto::SandboxId;
use tidepool_runtime::SandboxName;
use tidepool_scheduler_core::agents::{AgentProfile, PROXY_PORT};
use tokio_util::task::AbortOnDropHandle;

use crate::agent::journal::Journal;
use crate::agent::keeper::Keeper;
use crate::error::{HostError, Result};
use crate::host::Host;

pub(crate) type Proxy = Arc<ModelProxy<Keeper>>;

/// The model proxy of one running sandbox. Dropping it ends its connections.
pub(crate) struct RunningProxy {
    pub(crate) proxy: Proxy,
    pub(crate) journal: Arc<Journal>,
    _serving: Option<AbortOnDropHandle<()>>,
}

impl RunningProxy {
    /// Starts the proxy of a sandbox. None if the sandbox has no agent.
    pub(crate) async fn start(
        host: &Host,
        id: SandboxId,
        name: &SandboxName,
        init_pid: u32,
    ) -> Result<Option<Self>> {
        let sandbox = host.find(&id.to_string())?;
        let Some(agent) = &sandbox.record.agent else {
            return Ok(None);
        };
        // The profile may be one that only another version knows.
        let side_tasks = AgentProfile::find(agent).map_or(&[][..], |p| &p.side_tasks);
        let services = list_services(&sandbox.record.model_urls)?;
        let journal = Arc::new(Journal::new(id));
        let keeper = Keeper {
            host: host.this.clone(),
            sandbox: Arc::downgrade(&sandbox),
            init_pid,
            journal: journal.clone(),
            latencies: Arc::default(),
        };
        let proxy = ModelProxy::new(host.upstream.clone(), services, side_tasks, keeper);
        let serving = match host.runtime.listen_inside(name, PROXY_PORT).await {
            Ok(listener) => Some(tokio::spawn(proxy.clone().serve(listener))),
            // A process took the port while no daemon ran. That is no reason to end its sandbox.
            Err(e) => {
                let sandbox = &sandbox.record.name;
                tracing::error!(%sandbox, error = %e, "cannot start the model proxy");
                None
            }
        };
        Ok(Some(Self {
            proxy,
            journal,
            _serving: serving.map(AbortOnDropHandle::new),
        }))
    }
}

/// Lists the public model services, replaced or extended by those of a sandbox.
pub(crate) fn list_services(urls: &BTreeMap<String, String>) -> Result<Services> {
    let mut services = Services::public();
    for (name, url) in urls {
        let set = services.set(name, url);
        set.map_err(|e| HostError::invalid(e.to_string()))?;
    }
    Ok(services)
}
