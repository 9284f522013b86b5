//! The model proxy for agents outside their sandbox.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use tidepool_model_proxy::box_body;
use tidepool_proto::ErrorKind;

use super::sleep::keep_awake;
use crate::cluster::forwarding::forward;
use crate::error::{HostError, Result, chain};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::peers::FORWARDED;

/// Builds the one route of the proxy. `--model-listen` serves it without the rest of the API.
pub fn router(host: Arc<Host>) -> Router {
    Router::new()
        .route("/v1/sandboxes/{sandbox}/model/{*path}", any(ask_model))
        .route_layer(from_fn_with_state(host.clone(), keep_awake))
        .route_layer(from_fn_with_state(host.clone(), forward))
        .with_state(host)
}

/// Sends a request of an agent outside its sandbox through the model proxy.
///
/// Any method works. The request and its response are those of the model's service.
#[utoipa::path(
    post, path = "/v1/sandboxes/{sandbox}/model/{service}/{path}", tag = "agents",
    responses((status = "default", description = "The response of the model's service.")),
)]
pub(super) async fn ask_model(
    State(host): State<Arc<Host>>,
    name: SandboxRef,
    mut request: Request,
) -> Result<Response> {
    let proxy = host.sandboxes.find(&name)?.find_proxy()?;
    // Strip `/v1/sandboxes/NAME/model` from the URI itself: the extracted path is decoded and has
    // no query.
    let asked = request.uri().path_and_query().map_or("", |p| p.as_str());
    let rest = format!("/{}", asked.splitn(6, '/').last().unwrap_or_default());
    *request.uri_mut() = rest.parse().expect("the end of a path is a path");
    request.headers_mut().remove(FORWARDED);
    let answer = proxy(request.map(box_body)).await;
    let answer =
        answer.map_err(|e| HostError::new(ErrorKind::Unavailable, chain(&e)).with_source(e))?;
    Ok(answer.into_response())
}
