//! Starts the E2B gateway, and checks tokens for it. `main.rs` calls this.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::middleware::map_request;
use futures::{FutureExt, TryFutureExt};
use tidepool_e2b::{Credential, GatewayConfig, start_gateway};
use tidepool_proto::api::teams::TokenInfo;

use super::unread_body::discard_rest_on_drop;
use crate::error::Result;
use crate::host::Host;
use crate::teams::Teams;

/// Returns the routes of a gateway that listens at `addr`.
pub fn start_router(host: &Host, addr: SocketAddr) -> Router {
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
        domain: domain.unwrap_or_else(|| format!("localhost:{}", addr.port())),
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
