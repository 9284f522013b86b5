//! The host's side of the egress proxy. The launcher starts one for each instance of a filtered
//! sandbox; see `docs/design/81-egress.md`.

mod keeper;
pub mod model_servers;
mod open_connections;
pub mod trust;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tidepool_basics::tasks;
use tidepool_egress::{Book, EgressProxy, Rules, Setup, Start, answer_knock, serve};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::strip_team;
use tidepool_runtime::{NameAnswer, Router, list_search_domains};
use tokio_util::task::AbortOnDropHandle;

use self::keeper::InstanceKeeper;
use self::model_servers::open_model_servers;
use self::open_connections::OpenConnections;
use crate::backend::instance::Instance;
use crate::context::HostContext;
use crate::error::{Context, HostError, Result};
use crate::sandbox::Sandbox;
use crate::sandbox::proxy::{RunningEgress, RunningProxy};
use crate::sandbox::record::LocalRecord;

/// The way in which an instance came to this daemon.
#[derive(Clone, Copy, Default)]
pub struct Past<'a> {
    /// The checkpoint that it was restored from or, if it is adopted, its newest one.
    pub(crate) checkpoint: Option<&'a Manifest>,
    pub(crate) is_adopted: bool,
}

impl RunningEgress {
    /// Returns `None` for a sandbox that is not filtered.
    pub async fn start(
        host: &Arc<HostContext>,
        sandbox: &Arc<Sandbox>,
        instance: &Arc<dyn Instance>,
        (local, models): (&LocalRecord, Option<&RunningProxy>),
        past: Past<'_>,
    ) -> Result<Option<Self>> {
        if !sandbox.settings.is_filtered() {
            return Ok(None);
        }
        let (store, id) = (&host.store, sandbox.id);
        let ((_, record), entries, transaction) = tokio::try_join!(
            sandbox.in_store(store).load_record(),
            store.list_entries(id),
            store.find_transaction(id)
        )?;
        let model_servers = open_model_servers(host, &record).await?;
        let epoch = local.epoch;
        let Some((egress, router)) = record.egress.zip(instance.filter_traffic().await?) else {
            return Err(HostError::failed(
                "the sandbox has rules, but no router that applies them",
            ));
        };
        if let Some(models) = models.filter(|_| !record.model_at.is_empty()) {
            let listener = router.find_listener();
            (models.calls.let_connections_wait(listener, past.is_adopted)).await;
        }
        let notes = past.checkpoint.map(|manifest| store.open_notes(manifest));
        let notes = notes.transpose()?.unwrap_or_default();
        let start = Start {
            sandbox: strip_team(&sandbox.record.name).to_owned(),
            epoch: epoch.0,
            mark: notes.ledger,
            first_deferred: transaction.as_ref().and_then(|t| t.find_first_deferred()),
        };
        let shared_epoch = Arc::new(AtomicU64::new(epoch.0));
        let proxy = EgressProxy::new(Setup {
            tls: trust::load_roots(host).await?.0.clone(),
            keeper: Arc::new(InstanceKeeper {
                host: host.clone(),
                sandbox: sandbox.clone(),
                instance: instance.clone(),
                router: router.clone(),
                connections: OpenConnections::start(host, sandbox)?,
                epoch: shared_epoch.clone(),
            }),
            rules: Rules::parse(&egress.policy).map_err(HostError::invalid)?,
            model_servers,
            interceptor: models.map(|models| models.interceptor.clone()),
            transaction: transaction.and_then(|open| open.treatment()),
            book: Book::new(entries, start),
            is_adopted: past.is_adopted,
            authority: egress.authority,
        });
        let proxy = proxy.await.context("opening the sandbox's ledger")?;
        for key in notes.open_jobs.iter().filter(|_| !past.is_adopted) {
            proxy.ledger.resume_command(key);
        }
        proxy.learn_names(notes.names);
        let (weak, search) = (Arc::downgrade(&proxy), Arc::new(list_search_domains()));
        router.filter_names(move |name| {
            let (proxy, search) = (weak.upgrade(), search.clone());
            let found = async move { proxy?.look_up(&name, &search).await };
            async {
                found
                    .await
                    .map_or(NameAnswer::Forbidden, NameAnswer::Allowed)
            }
        });
        let mut late_variables = list_missing_variables(&record.spec.env, &local.spec.env);
        late_variables.retain(|_| egress.is_late);
        Ok(Some(Self {
            is_late: egress.is_late,
            late_variables,
            _serving: AbortOnDropHandle::new(tasks::spawn(serve_router(proxy.clone(), router))),
            later_secrets: egress.later_secrets.into(),
            proxy,
            epoch: shared_epoch,
        }))
    }
}

/// Lists the variables of a sandbox's record whose names its running init lacks.
fn list_missing_variables(wanted: &[String], present: &[String]) -> Vec<String> {
    let is_present = |line: &String| {
        let name = line.split_inclusive('=').next().unwrap_or_default();
        present.iter().any(|own| own.starts_with(name))
    };
    let missing = wanted.iter().filter(|line| !is_present(line));
    missing.cloned().collect()
}

async fn serve_router(proxy: Arc<EgressProxy>, router: Arc<Router>) {
    let handshakes = router.answer_handshakes(|address| answer_knock(proxy.clone(), address));
    tokio::select! {
        () = serve(proxy.clone()) => {}
        Err(e) = handshakes => tracing::error!(error = %e, "cannot accept a sandbox's connections"),
    }
}
