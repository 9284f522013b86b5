//! The client of a host's API. The command line, the E2B gateway, other hosts and the tests use it.
//!
//! A function of [`calls`] describes a request and the type of its result. [`HostClient`] sends it,
//! on a connection of its own. [`HostClient::ask`] sends a request once. A caller that knows a
//! repetition to be safe takes [`HostClient::follow_keyed`] or [`HostClient::ask_patiently`].
//!
//! ```no_run
//! use tidepool_host_client::{HostClient, calls};
//!
//! # async fn example() -> Result<(), tidepool_host_client::ClientError> {
//! let host = HostClient::on_socket("/run/tidepool/host.sock");
//! for sandbox in host.ask(&calls::list_sandboxes()).await? {
//!     let turn = host.ask(&calls::take_checkpoint(&sandbox.name)).await?;
//!     println!("{} is safe at turn {}", sandbox.name, turn.turn);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Layers, from top to bottom; imports go down:
//! - `retry`: idempotency keys and repetitions
//! - `client`: chooses a host, and sends calls; `version`: refuses a host that is too old
//! - [`calls`]: one function for each request; `call`: their parts
//! - `endpoint`, `authority`, `connection`: sockets, TLS and the exchange of one request
//! - `response`: documents, lines of events and refusals, each with a limit
//! - `error`

mod authority;
mod call;
pub mod calls;
mod client;
mod connection;
mod endpoint;
mod error;
mod response;
mod retry;
mod version;

pub use call::Call;
pub use client::{
    ACTOR, COUNTS_WAITS, FORWARDED, HostClient, MASKED, OWNER, REPLAYED, TEAM, TOKEN, TOKEN_ID,
    WAITED,
};
pub use connection::{Connection, Tunnel};
pub use endpoint::{Certificate, Detour, Endpoint};
pub use error::ClientError;
pub use response::{Download, Events, MAX_DOCUMENT, read_start};
pub use retry::{Notice, Retry, generate_key, outlast_failover};
