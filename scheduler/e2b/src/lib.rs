//! The E2B API, as a gateway in front of the API of a host. `tidepool-host --e2b` runs it.
//!
//! The gateway keeps nothing: all state lies in the store or in a sandbox. So the gateway of any
//! host answers for any sandbox. `docs/design/65-e2b-gateway.md` has the reasons.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `control` | E2B's control API: the lives of sandboxes and snapshots |
//! | `envd` | the services that E2B runs inside a sandbox: processes and files |
//! | `ports` | HTTP requests for servers inside a sandbox |
//! | `command` | one command, followed through restores |
//! | `sandbox` | one sandbox: requests that outlast its host; pause, resume, kill, time-out |
//! | `gateway`, `host` | secrets, and the repetition of requests to the host |
//! | `record`, `error` | the E2B state of a sandbox; errors |

mod command;
mod control;
mod envd;
mod error;
mod gateway;
mod host;
mod ports;
mod record;
mod sandbox;

use std::sync::Arc;

use axum::Router;
use axum::http::{Method, Uri};
use axum::middleware::from_fn_with_state;

use crate::error::Error;
use crate::gateway::Gateway;
pub use crate::gateway::GatewayConfig;

/// Begins to enforce the time-outs of sandboxes, and returns the routes of the API.
pub fn start_gateway(config: GatewayConfig) -> Router {
    let gateway = Arc::new(Gateway::new(config));
    tokio::spawn(sandbox::enforce_timeouts(gateway.clone()));
    control::router(&gateway)
        .merge(envd::router())
        .fallback(refuse_request)
        .method_not_allowed_fallback(refuse_request)
        .layer(from_fn_with_state(gateway.clone(), ports::route_to_port))
        .with_state(gateway)
}

async fn refuse_request(method: Method, uri: Uri) -> Error {
    Error::not_offered(format!("{method} {}", uri.path()))
}
