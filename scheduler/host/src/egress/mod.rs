//! The host's side of the egress proxy. The launcher starts one for each instance of a filtered
//! sandbox; see `docs/design/81-egress.md`.

mod keeper;
pub(crate) mod trust;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tidepool_basics::tasks;
use tidepool_egress::{Book, EgressProxy, Rules, Setup, Start, answer_knock, serve};
use tidepool_proto::Epoch;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::strip_team;
use tidepool_runtime::{NameAnswer, Router, list_search_domains};
use tokio_util::task::AbortOnDropHandle;

use self::keeper::InstanceKeeper;
use crate::backend::instance::Instance;
use crate::context::HostContext;
use crate::error::{Context, HostError, Result};
use crate::sandbox::Sandbox;
use crate::sandbox::proxy::RunningEgress;

/// The way in which an instance came to this daemon.
#[derive(Clone, Copy, Default)]
pub(crate) struct Past<'a> {
    /// The checkpoint that it was restored from or, if it is adopted, its newest one.
    pub(crate) checkpoint: Option<&'a Manifest>,
    pub(crate) is_adopted: bool,
}

impl RunningEgress {
    /// Returns `None` for a sandbox that is not filtered.
    pub(crate) async fn start(
        host: &Arc<HostContext>,
        sandbox: &Arc<Sandbox>,
        instance: &Arc<dyn Instance>,
        epoch: Epoch,
        past: Past<'_>,
    ) -> Result<Option<Self>> {
        if sandbox.record.egress.is_none() {
            return Ok(None);
        }
        let (store, id) = (&host.store, sandbox.id);
        let ((_, record), entries, transaction) = tokio::try_join!(
            sandbox.in_store(store).load_record(),
            store.list_entries(id),
            store.find_transaction(id)
        )?;
        let (Some(egress), Some(router)) = (record.egress, instance.find_router().await) else {
            return Err(HostError::failed(
                "the sandbox has rules, but no router that applies them",
            ));
        };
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
                epoch: shared_epoch.clone(),
            }),
            rules: Rules::parse(&egress.policy).map_err(HostError::invalid)?,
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
        Ok(Some(Self {
            _serving: AbortOnDropHandle::new(tasks::spawn(serve_router(proxy.clone(), router))),
            later_secrets: egress.later_secrets.into(),
            proxy,
            epoch: shared_epoch,
        }))
    }
}

async fn serve_router(proxy: Arc<EgressProxy>, router: Arc<Router>) {
    let handshakes = router.answer_handshakes(|address| answer_knock(proxy.clone(), address));
    tokio::select! {
        () = serve(proxy.clone()) => {}
        Err(e) = handshakes => tracing::error!(error = %e, "cannot accept a sandbox's connections"),
    }
}
