//! Starts the E2B gateway, checks tokens for it, and shows it the records. `run.rs` calls this.

use std::sync::Arc;

use axum::Router;
use axum::middleware::map_request;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tidepool_e2b::{Credential, Directory, GatewayConfig, RecordIndex, start_gateway};
use tidepool_proto::api::teams::TokenInfo;
use tidepool_proto::api::{Annotation, ApiError};
use tidepool_proto::teams::split_team;

use super::unread_body::discard_rest_on_drop;
use crate::error::Result;
use crate::host::Host;
use crate::operations::annotations::list_annotations;
use crate::teams::Teams;

struct HostDirectory(Arc<Host>);

impl Directory for HostDirectory {
    fn index(&self) -> &RecordIndex {
        &self.0.catalog.gateway_records
    }

    fn update_index(&self, needs_all: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        (self.0.update_catalog(needs_all).map_err(|e| e.to_api())).boxed()
    }

    fn list_annotations<'a>(
        &'a self,
        team: Option<&'a str>,
        is_wanted: &'a (dyn Fn(&Annotation) -> bool + Sync),
    ) -> BoxFuture<'a, Result<Vec<Annotation>, ApiError>> {
        let select = move |mut found: Annotation| {
            let (own, short) = split_team(&found.sandbox);
            found.sandbox = (own == team).then(|| short.to_owned())?;
            is_wanted(&found).then_some(found)
        };
        (list_annotations(&self.0, select).map_err(|e| e.to_api())).boxed()
    }
}

/// Returns the routes of the gateway. A host that serves none still enforces time-outs, if it
/// watches its domain.
pub fn start_router(host: &Arc<Host>) -> Router {
    let port = host.config.e2b.map_or(0, |addr| addr.port());
    let (config, teams) = (&host.config, host.teams.clone());
    let derive = |name: &[u8]| hex::encode(host.store.key.derive("tidepool v1 e2b key", name));
    let domain = config.e2b_domain.clone();
    start_gateway(GatewayConfig {
        socket: config.socket.clone(),
        // Without the option, no client knows it.
        api_key: config.e2b_key.clone().unwrap_or_else(|| derive(b"unused")),
        teams_key: derive(b"teams"),
        check_token: Box::new(move |shown| {
            check_token(teams.clone(), shown)
                .map_err(|e| e.to_api())
                .boxed()
        }),
        directory: Arc::new(HostDirectory(host.clone())),
        domain: domain.unwrap_or_else(|| format!("localhost:{port}")),
        durable_ports: config.e2b_durable_ports.clone(),
    })
    .layer(map_request(discard_rest_on_drop))
}

async fn check_token(teams: Arc<Teams>, shown: Credential) -> Result<TokenInfo> {
    let (token, is_charged) = match shown {
        Credential::Token(token) => (teams.tokens.authenticate(&token).await?, true),
        Credential::Proven { id, is_charged } => (teams.tokens.confirm(&id).await?, is_charged),
    };
    if is_charged {
        teams
            .rates
            .charge(&teams.require_team(&token.team).await?.info)
            .await?;
    }
    Ok(token)
}
