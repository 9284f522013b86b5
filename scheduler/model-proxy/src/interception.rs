//! Takes the requests that a sandbox has sent straight to a model server. The egress proxy hands
//! them over, and sends them on, so that its rules and secrets apply.

use futures::future::BoxFuture;
use http::{Method, Request, Response};

use crate::api::{Endpoint, RequestTarget};
use crate::proxy::ModelProxy;
use crate::steps::{Outcome, StepRequest};
use crate::{Body, ModelServer, OpenCall, Peer, ProxyError, ServerWatch, TurnKeeper};

/// Sends a request to its model. It may outlive the client's connection.
pub type SendRequest =
    Box<dyn FnOnce(Request<Body>) -> BoxFuture<'static, Result<Response<Body>, ProxyError>> + Send>;

/// A request for which [`may_be_step`] holds.
pub struct ModelCall {
    pub request: Request<Body>,
    /// Tells equal requests to different servers apart.
    pub server: String,
    pub peer: Peer,
    pub send: SendRequest,
    /// It stands for the call until its request is read.
    pub unread: OpenCall,
}

/// The part of a [`ModelProxy`] that the egress proxy calls.
pub trait Interceptor: Send + Sync {
    /// Ends a turn if the call asks for the next step. Dropping the future is hanging up.
    fn intercept(&self, call: ModelCall) -> BoxFuture<'_, Result<Outcome, ProxyError>>;

    /// Notes traffic to a model server that may ask for a step in a way that ends no turn.
    fn count_unrecognized(&self, path: &str);

    /// Notes that a client begins a call: it connects, or sends a request that may be a step.
    fn begin_unread_call(&self) -> OpenCall;

    /// Notes a request that is no step.
    fn begin_call_to(&self, path: &str) -> OpenCall;

    /// See [`TurnKeeper::watch_server`].
    fn watch_server(&self, server: ModelServer) -> ServerWatch;

    /// Lets new connections wait for the next daemon.
    fn close(&self);

    fn is_closed(&self) -> bool;

    /// Notes a connection that is left for the next daemon.
    fn note_waiting_connection(&self);
}

/// Returns whether a POST to this path may ask for the next step.
pub fn may_be_step(path: &str) -> bool {
    // Other paths with this end add a message to a thread, which is a write.
    let is_of_thread = path.contains("/threads/");
    matches!(
        Endpoint::recognize_at_server(&Method::POST, path),
        Endpoint::Step(_)
    ) && !is_of_thread
}

/// Returns whether the proxy does not know the purpose of a POST to this path.
pub fn is_unrecognized(path: &str) -> bool {
    Endpoint::recognize_at_server(&Method::POST, path) == Endpoint::Unrecognized
}

impl<K: TurnKeeper> Interceptor for ModelProxy<K> {
    fn intercept(&self, call: ModelCall) -> BoxFuture<'_, Result<Outcome, ProxyError>> {
        Box::pin(async move {
            let (head, body) = call.request.into_parts();
            let Endpoint::Step(api) = Endpoint::recognize_at_server(&head.method, head.uri.path())
            else {
                return Ok(Outcome::NoStep(Request::from_parts(head, body)));
            };
            let mut target = RequestTarget::new(&head);
            target.path.insert_str(0, &call.server);
            let step = StepRequest {
                api,
                target,
                request: Request::from_parts(head, body),
                peer: Some(call.peer),
                unread: Some(call.unread),
            };
            // The turn's gate counts as work of the sandbox.
            let answered = self.turns.answer_step(step, call.send).await;
            answered.or_else(|e| e.into_response().map(Outcome::Answered))
        })
    }

    fn count_unrecognized(&self, path: &str) {
        self.turns.keeper.count_unrecognized(path);
    }

    fn begin_unread_call(&self) -> OpenCall {
        self.turns.keeper.begin_call(None)
    }

    fn begin_call_to(&self, path: &str) -> OpenCall {
        self.begin_other_call(path)
    }

    fn watch_server(&self, server: ModelServer) -> ServerWatch {
        self.turns.keeper.watch_server(server)
    }

    fn close(&self) {
        self.closing.cancel();
    }

    fn is_closed(&self) -> bool {
        self.closing.is_cancelled()
    }

    fn note_waiting_connection(&self) {
        self.turns.keeper.note_waiting_connection();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generating_paths_may_be_steps() {
        for path in [
            "/v1/messages",
            "/rollout/7/v1/chat/completions",
            "/model/m/converse",
            "/v1/completions",
            "/generate",
            "/completion",
        ] {
            assert!(may_be_step(path), "{path}");
        }
        for path in [
            "/v1/threads/t/messages",
            "/v1/messages/count_tokens",
            "/tool",
        ] {
            assert!(!may_be_step(path), "{path}");
        }
    }
}
