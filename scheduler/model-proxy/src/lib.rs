//! A reverse proxy between agents and their model, which knows when a turn of an agent ends.
//!
//! While the model thinks, the agent stands still: that is the time to checkpoint its sandbox. The
//! proxy asks a [`TurnKeeper`] to do so at each request for the next step. It passes no byte of the
//! answer before the sandbox is captured, and nothing that lets the agent act before the checkpoint
//! is committed and the whole answer is journaled. A restored agent repeats its request and gets
//! the journaled answer. A keeper may end either wait early, for example after a time limit.
//!
//! - [`ModelApi`] and [`TurnRequest`] recognise turns, and requests that mean the same
//! - [`EarlyText`] finds the part of an answer that may pass early
//! - [`ModelProxy`] serves connections
//!
//! The daemon's `agent/` is the keeper. `cluster-tests/model-server` tests the proxy by itself.

mod answer;
mod api;
mod delivery;
mod events;
mod keeper;
mod meaning;
mod proxy;
mod upstream;

pub use answer::{Answer, AnswerHead};
pub use api::{ModelApi, TurnRequest};
pub use events::EarlyText;
pub use keeper::{AnswerGate, EndOfTurn, TurnKeeper};
pub use meaning::Meaning;
pub use proxy::{ModelProxy, box_body};
pub use upstream::{Services, Upstream};

/// The largest request and answer of a turn.
const MAX_BODY: usize = 32 << 20;

/// The body of a request or an answer.
pub type Body = http_body_util::combinators::UnsyncBoxBody<bytes::Bytes, std::io::Error>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error of the proxy. The agent sees a broken connection, as if its model were unreachable.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("{0:?} is not the URL of a service, such as https://api.anthropic.com")]
    InvalidUrl(String),
    #[error("the answer is withheld: {0}")]
    Withheld(String),
    #[error("the model's service does not answer")]
    Upstream(#[source] Box<hyper_util::client::legacy::Error>),
    #[error("the connection broke within a body")]
    Body(#[source] BoxError),
}
