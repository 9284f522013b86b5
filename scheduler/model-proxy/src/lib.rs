//! A reverse proxy between agents and their model, which knows when a turn of an agent ends.
//!
//! While the model thinks, the agent stands still: that is the time to checkpoint its sandbox. The
//! proxy asks a [`TurnKeeper`] to do so at each request for the next step. It passes no byte of the
//! answer before the sandbox is captured, and nothing that lets the agent act before the checkpoint
//! is committed and the whole answer is journaled. A restored agent repeats its request and gets
//! the journaled answer. A keeper may end either wait early, for example after a time limit.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `connections`, `interception` | accept connections; take the egress proxy's requests |
//! | `proxy`, `websocket`, `socket` | route HTTP requests and WebSocket messages |
//! | `steps`, `turns` | read a request for the next step; begin its turn |
//! | `delivery`, `abandoned` | pass a response to its client, or keep it for the retry |
//! | `sent_calls` | keep a call for the retry of a restored agent |
//! | `generation`, `overflow` | a response while it arrives from the model |
//! | `upstream`, `egress`, `services`, `keys`, `mask`, `permit` | reach model services |
//! | `events`, `framing`, `api`, `session`, `meaning` | read formats of model APIs, without IO |
//! | `keeper`, `answer`, `budget`, `error` | used by all |
//!
//! The daemon's `agent/` is the keeper. `cluster-tests/model-server` tests the proxy by itself, and
//! `cluster-tests/tests/providers/` with the SDKs of the providers.

mod abandoned;
mod answer;
mod api;
mod budget;
mod connections;
mod delivery;
mod egress;
mod error;
mod events;
mod framing;
mod generation;
mod interception;
mod keeper;
mod keys;
mod mask;
mod meaning;
mod overflow;
mod permit;
mod proxy;
mod sent_calls;
mod services;
mod session;
mod socket;
mod steps;
mod turns;
mod upstream;
mod websocket;

use http_body_util::BodyExt;

pub use answer::{Answer, AnswerHead};
pub use api::{ModelApi, TurnRequest};
pub use error::{ProxyError, SettingError};
pub use interception::{Interceptor, ModelCall, SendRequest, is_unrecognized, may_be_step};
pub use keeper::{
    AnswerGate, Contact, EndOfTurn, ModelServer, OpenCall, Origin, Peer, ServerWatch, TurnKeeper,
};
pub use keys::{KeySource, PLACEHOLDER_KEY};
pub use mask::Mask;
pub use meaning::{CallName, Meaning};
pub use permit::{ServiceUse, UseCheck};
pub use proxy::{ModelProxy, ProxyLimits, ProxySettings, may_be_call};
pub use sent_calls::SentCalls;
pub use services::Services;
pub use steps::Outcome;
pub use upstream::Upstream;

/// The largest request that is parsed, and the largest answer that is journaled.
const MAX_BODY: usize = 32 << 20;

/// The body of a request or an answer.
pub type Body = http_body_util::combinators::UnsyncBoxBody<bytes::Bytes, std::io::Error>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Keeps `held` until a response has ended.
pub fn hold_for_body(
    response: http::Response<Body>,
    held: impl Send + 'static,
) -> http::Response<Body> {
    let hold = move |error| {
        let _held = &held;
        error
    };
    response.map(|body| body.map_err(hold).boxed_unsync())
}

/// Converts any body to that of the proxy.
pub fn box_body<B>(body: B) -> Body
where
    B: hyper::body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: std::error::Error + Send + Sync,
{
    body.map_err(std::io::Error::other).boxed_unsync()
}
