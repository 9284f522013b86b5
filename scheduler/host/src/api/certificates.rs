//! Requests of operators about issued certificates. `api/store.rs` includes these routes.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use tidepool_proto::api::certificates::*;
use tidepool_store_client::operator::certificates;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::actor::Actor;
use crate::daemon::Daemon;
use crate::error::Result;

type WithDaemon = State<Arc<Daemon>>;

pub(super) fn list_routes() -> OpenApiRouter<Arc<Daemon>> {
    OpenApiRouter::new()
        .routes(routes!(list_certificates))
        .routes(routes!(revoke_certificate))
}

/// Lists the issued certificates.
#[utoipa::path(
    get, path = "/v1/store/certificates", tag = "store",
    responses((status = 200, body = Vec<CertificateInfo>)),
)]
async fn list_certificates(State(daemon): WithDaemon) -> Result<Json<Vec<CertificateInfo>>> {
    let store = daemon.require_operator()?;
    Ok(Json(certificates::list_certificates(store).await?))
}

/// Revokes a certificate for good.
///
/// Within seconds, store nodes and hosts refuse it and end its connections.
#[utoipa::path(
    post, path = "/v1/store/certificates/revoke", tag = "store",
    request_body = RevokeCertificate, responses((status = 200, body = CertificateInfo)),
)]
async fn revoke_certificate(
    State(daemon): WithDaemon,
    actor: Actor,
    Json(request): Json<RevokeCertificate>,
) -> Result<Json<CertificateInfo>> {
    let store = daemon.require_operator()?;
    let revoked = certificates::revoke_certificate(store, &request).await?;
    let message = format!(
        "revoked the {} certificate of {:?}",
        revoked.role, revoked.name
    );
    let event = actor.managed("certificate.revoked", message);
    let event = event.with("serial", revoked.serial);
    daemon.host.events.record(event).await;
    Ok(Json(revoked))
}
