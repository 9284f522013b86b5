//! The E2B API, as a gateway in front of the API of a host. `tidepool-host --e2b` runs it.
//!
//! The gateway owns no state: all state lies in the store or in a sandbox. So the gateway of any
//! host answers for any sandbox. `docs/design/65-e2b-gateway.md` has the reasons.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `control` | E2B's control API: the lives of sandboxes and snapshots |
//! | `templates` | builds and tags of templates |
//! | `volumes` | volumes and their files |
//! | `envd` | the services that E2B runs inside a sandbox: processes and files |
//! | `ports`, `inside` | HTTP requests for servers inside a sandbox; requests from there to envd |
//! | `tls`, `cors` | HTTPS; requests of web pages |
//! | `commit` | one turn for several requests |
//! | `command` | one command, followed through restores |
//! | `timeouts` | the loop that ends sandboxes at their time-outs |
//! | `sandbox` | one sandbox: requests that outlast its host; pause, resume, kill, time-out |
//! | `admission` | keys, tokens and access tokens |
//! | `gateway`, `host` | secrets, and the repetition of requests to the host |
//! | `signers`, `durable_ports` | the sandboxes that may have signed a URL; a choice of ports |
//! | `index` | time-outs, names of snapshots and signers, as the host has read them |
//! | `agents` | the agent and the model servers in a sandbox's metadata |
//! | `record`, `network`, `error` | the E2B state of a sandbox; its rules; errors |

mod admission;
mod agents;
mod command;
mod commit;
mod control;
mod cors;
mod durable_ports;
mod envd;
mod error;
mod gateway;
mod host;
mod index;
mod inside;
mod network;
mod ports;
mod record;
mod sandbox;
mod signers;
mod templates;
mod timeouts;
mod tls;
mod volumes;

use std::sync::Arc;

use axum::Router;
use axum::http::{Method, Uri};
use axum::middleware::{from_fn, from_fn_with_state};
use tidepool_basics::tasks;

pub use crate::durable_ports::DurablePorts;
use crate::error::Error;
use crate::gateway::Gateway;
pub use crate::gateway::{Credential, GatewayConfig};
pub use crate::index::{Directory, RecordIndex};
pub use crate::inside::{is_gateway_record, serve_inside};
pub use crate::ports::ENVD_PORT;
pub use crate::record::read_metadata_labels;
pub use crate::tls::{TlsFiles, serve_https};

/// Begins to enforce the time-outs of sandboxes, and returns the routes of the API.
pub fn start_gateway(config: GatewayConfig) -> Router {
    let gateway = Arc::new(Gateway::new(config));
    tasks::spawn(timeouts::enforce_timeouts(gateway.clone()));
    control::router(&gateway)
        .merge(envd::router())
        .merge(templates::list_signed_routes())
        .merge(volumes::list_content_routes(&gateway))
        .fallback(refuse_request)
        .method_not_allowed_fallback(refuse_request)
        .layer(from_fn(cors::allow_all_origins))
        .layer(from_fn_with_state(gateway.clone(), ports::route_to_port))
        .with_state(gateway)
}

async fn refuse_request(method: Method, uri: Uri) -> Error {
    Error::not_offered(format!("{method} {}", uri.path()))
}
