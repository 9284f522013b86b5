//! E2B's control API. Every request needs the API key or a token. Handlers get the caller's
//! [`Gateway`] as an extension.

mod creation;
mod documents;
mod egress;
mod incidents;
mod lifecycle;
mod listing;
mod monitoring;
mod snapshots;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{delete, get, post, put};
use tidepool_basics::tasks;

use crate::admission::admit_api_key;
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::{templates, volumes};

pub(crate) fn router(gateway: &Arc<Gateway>) -> Router<Arc<Gateway>> {
    let one = |rest: &str| format!("/sandboxes/{{id}}{rest}");
    Router::new()
        .route(
            "/sandboxes",
            get(listing::list_running).post(creation::create_sandbox),
        )
        .route(
            "/v2/sandboxes",
            get(listing::list_sandboxes).post(creation::create_sandbox),
        )
        .route(
            &one(""),
            get(listing::show_sandbox).delete(lifecycle::kill_sandbox),
        )
        .route(&one("/connect"), post(lifecycle::connect_sandbox))
        .route(
            "/v2/sandboxes/{id}/connect",
            post(lifecycle::connect_sandbox),
        )
        .route(&one("/resume"), post(lifecycle::connect_sandbox))
        .route(&one("/pause"), post(lifecycle::pause_sandbox))
        .route(&one("/timeout"), post(lifecycle::set_timeout))
        .route(&one("/fork"), post(creation::fork_sandbox))
        .route(&one("/metrics"), get(monitoring::read_metrics))
        .route(&one("/logs"), get(monitoring::read_logs))
        .route("/v2/sandboxes/{id}/logs", get(monitoring::read_logs))
        .route(&one("/snapshots"), post(snapshots::create_snapshot))
        .route(&one("/network"), put(egress::update_network))
        .route(
            "/secrets",
            get(egress::list_secrets).post(egress::create_secret),
        )
        .route(
            "/secrets/{secret}",
            get(egress::show_secret)
                .post(egress::update_secret)
                .delete(egress::delete_secret),
        )
        .route("/snapshots", get(snapshots::list_snapshots))
        .route("/templates/{id}", delete(snapshots::delete_snapshot))
        .route("/templates/aliases/{name}", get(creation::show_alias))
        .merge(templates::list_routes())
        .merge(volumes::list_routes())
        .route_layer(from_fn_with_state(gateway.clone(), admit_request))
        // No handler can ask for the gateway of the API key.
        .with_state(())
}

async fn admit_request(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let gateway = admit_api_key(&gateway, request.headers()).await?;
    if !request.method().is_safe() {
        gateway.check_right_to_write()?;
    }
    request.extensions_mut().insert(gateway);
    // A task of its own finishes the change even if the client disconnects.
    tasks::spawn(next.run(request))
        .await
        .map_err(|e| Code::Failed.because(e))
}
