//! The list of sandboxes by label, and the labels that an operator gives at a creation.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use tidepool_proto::api::SandboxInfo;
use tidepool_proto::labels::{has_labels, parse_label};
use tidepool_store_client::Client;
use tidepool_store_client::operator::retention::label_new_sandbox;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::error::{Context, HostError, Result};
use crate::host::{Host, listing};

pub(super) fn list_routes() -> OpenApiRouter<Arc<Host>> {
    OpenApiRouter::new().routes(routes!(list_labelled))
}

/// Lists the sandboxes that have all given labels, oldest first.
///
/// Hosts before 0.5 lack this route. At `/v1/sandboxes`, every host ignores a label.
#[utoipa::path(
    get, path = "/v1/strict/sandboxes", tag = "sandboxes",
    params(("label" = Option<String>, Query, description = "`KEY=VALUE`. It may be repeated.")),
    responses((status = 200, body = Vec<SandboxInfo>)),
)]
async fn list_labelled(
    State(host): State<Arc<Host>>,
    actor: Actor,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Json<Vec<SandboxInfo>>> {
    let parse = |(name, label): &(String, String)| match name.as_str() {
        "label" => parse_label(label),
        _ => Err(format!(
            "this host does not know the parameter \"{name:.80}\""
        )),
    };
    let wanted: Result<Vec<_>, String> = query.iter().map(parse).collect();
    let wanted = wanted.map_err(HostError::invalid)?;
    let mut all = listing::list_everywhere(&host, actor.team()).await?;
    all.retain(|sandbox| has_labels(&sandbox.labels, &wanted));
    Ok(Json(all))
}

/// The client with an operator's rights, if this host has one. `api::router` gives it to requests.
#[derive(Clone)]
pub(super) struct OperatorClient(pub(super) Option<Client>);

impl OperatorClient {
    /// Lets the labels of a new sandbox select retention rules, if an operator has created it.
    pub(super) async fn vouch_for_labels(
        &self,
        host: &Host,
        actor: &Actor,
        info: &mut SandboxInfo,
    ) -> Result<()> {
        // A retry must not undo a later change.
        let is_due =
            actor.is_operator && !info.labels.is_empty() && info.retention_labels.is_empty();
        let Some(store) = self.0.as_ref().filter(|_| is_due) else {
            return Ok(());
        };
        let labelled = label_new_sandbox(store, info.id, &info.labels).await;
        let labelled = labelled.map_err(HostError::from);
        labelled.context(format!("giving {} its retention labels", info.name))?;
        info.retention_labels = info.labels.clone();
        if let Some(sandbox) = host.sandboxes.get(info.id) {
            sandbox.in_store(&host.store).load_record().await?;
        }
        Ok(())
    }
}
