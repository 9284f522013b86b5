//! Agents whose turns follow their conversation with a model: `docs/design/62-model-proxy.md`.
//!
//! A sandbox with an agent's profile or with model servers has a model proxy. For each request of a
//! turn, the proxy calls the [`keeper`], which finds the request a [`checkpoint`] and returns a
//! [`gate`] for the answer. [`turn`] journals the answer, and [`sockets`] sees when the agent has
//! read it. [`reach`] masks the sandbox while its model cannot be reached.

mod checkpoint;
mod gate;
mod grants;
mod instance;
mod keeper;
mod reach;
mod sockets;
mod turn;

use std::sync::Arc;

use futures::future::OptionFuture;
use tidepool_basics::tasks;
use tidepool_e2b::is_gateway_record;
use tidepool_model_proxy::{ModelProxy, ProxyLimits, ProxySettings};
use tidepool_runtime::ListenerPlace;
use tidepool_scheduler_core::agents::{AgentProfile, PROXY_PORT};
use tokio_util::task::AbortOnDropHandle;

use crate::agent::grants::build_use_check;
use crate::agent::keeper::Keeper;
use crate::agent::reach::ModelReach;
use crate::backend::instance::Instance;
use crate::context::HostContext;
use crate::egress::Past;
use crate::error::Result;
use crate::sandbox::Sandbox;
use crate::sandbox::call_watch::CallWatch;
use crate::sandbox::members::find_member;
use crate::sandbox::proxy::RunningProxy;
use crate::store::journal::Journal;

impl RunningProxy {
    /// Starts the proxy of a sandbox. Returns `None` without an agent and without model servers.
    pub(crate) async fn start(
        host: &Arc<HostContext>,
        sandbox: &Arc<Sandbox>,
        instance: &Arc<dyn Instance>,
        past: Past<'_>,
    ) -> Result<Option<Self>> {
        let record = &sandbox.record;
        if !record.has_model_proxy() {
            return Ok(None);
        }
        // The profile may be one that only another version knows.
        let profile = record
            .agent
            .as_ref()
            .and_then(|a| AgentProfile::find(a).ok());
        let settings = ProxySettings {
            upstream: host.models.upstream().clone(),
            own_upstreams: (host.models).list_own_upstreams(&record.name, &record.model_urls),
            services: host.models.list_services(&sandbox.record.model_urls)?,
            named_services: Vec::from_iter(record.model_urls.keys().cloned()),
            check_use: build_use_check(&host.teams, &sandbox.record).await?,
            side_tasks: profile.map_or(&[], |profile| &profile.side_tasks),
            // Harnesses poll such sandboxes with commands, and a command waits for streams.
            holds_answers_whole: !record.model_at.is_empty()
                || is_gateway_record(&record.annotation),
            limits: ProxyLimits {
                idle_time: *host.config.models.model_idle_limit,
                ..ProxyLimits::default()
            },
            calls: sandbox.sent_calls.clone(),
        };
        let of_checkpoint = match past.checkpoint.filter(|own| own.processes.is_some()) {
            _ if past.is_adopted => None,
            Some(restored) => Some(host.store.open_notes(restored)?.calls),
            None => Some(Vec::new()),
        };
        let calls = CallWatch::start(host, &sandbox.dir, of_checkpoint)?;
        let journal = Arc::new(Journal::new(sandbox.id));
        let keeper = Keeper {
            host: Arc::downgrade(host),
            sandbox: Arc::downgrade(sandbox),
            instance: instance.clone(),
            journal: journal.clone(),
            calls: calls.clone(),
            reach: ModelReach::new(host, sandbox).ok_or_else(|| sandbox.describe_absence())?,
            latencies: Arc::default(),
            checkpoints: Arc::default(),
        };
        let proxy = ModelProxy::new(settings, keeper);
        let inside = &find_member(&**instance, None).inside;
        // The listener leads to all services of the host, so only a profile opens it.
        let listening = record.agent.as_ref().map(|_| inside.listen(PROXY_PORT));
        let serving = match OptionFuture::from(listening).await {
            None => None,
            Some(Ok(listener)) => {
                let place = ListenerPlace::of(&listener);
                calls.let_connections_wait(place, past.is_adopted).await;
                Some(tasks::spawn(proxy.clone().serve(listener)))
            }
            // A process took the port while no daemon ran. That is no reason to end its sandbox.
            Some(Err(e)) => {
                let sandbox = &sandbox.record.name;
                tracing::error!(%sandbox, error = %e, "cannot start the model proxy");
                None
            }
        };
        Ok(Some(Self {
            interceptor: proxy.clone(),
            calls,
            _instance: proxy.guard_instance(),
            proxy: Arc::new(move |request| {
                let proxy = proxy.clone();
                Box::pin(async move { proxy.answer(request).await })
            }),
            journal,
            _serving: serving.map(AbortOnDropHandle::new),
        }))
    }
}
