//! The traits through which the proxy asks for checkpoints and journals answers. The host's
//! `agent/keeper.rs` and `agent/gate.rs` implement them.

use std::time::Instant;

use crate::{Answer, CallName, ProxyError, TurnRequest};

/// The ports of an agent's connection, as its sandbox sees them.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    pub port: u16,
    /// `None` for the proxy's own listener.
    pub server_port: Option<u16>,
}

/// The source of a request for the next step.
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    /// `None` for a client outside the sandbox.
    pub peer: Option<Peer>,
    /// The request has taken over the call of an earlier instance.
    pub has_earlier_call: bool,
}

/// A call that a client inside the sandbox waits for. Dropping it ends that wait.
pub type OpenCall = Box<dyn Send + Sync>;

/// A destination of calls to a model.
#[derive(Debug, Clone)]
pub struct ModelServer {
    pub name: String,
    /// The sandbox's settings name this very host and port, and not a range or a preset.
    pub is_named_alone: bool,
}

/// The outcome of an attempt to reach a model server.
#[derive(Debug)]
pub enum Contact {
    /// The server has responded, with whichever status.
    Answered,
    /// The host could not connect, for this reason.
    Unreachable(String),
}

/// Takes the outcome of one attempt. Another outcome, such as a hang-up, only drops it.
pub type ServerWatch = Box<dyn FnOnce(Contact) + Send + Sync>;

/// Checkpoints the sandbox of an agent, and journals the answers of its model.
pub trait TurnKeeper: Send + Sync + 'static {
    type Gate: AnswerGate;

    /// Starts the checkpoint that ends a turn, and does not wait for it.
    fn begin_boundary(
        &self,
        request: &TurnRequest,
        origin: Origin,
    ) -> impl Future<Output = Result<EndOfTurn<Self::Gate>, ProxyError>> + Send;

    /// Notes any request to a model. The result is dropped when its response has ended.
    fn begin_request(&self) -> Box<dyn Send> {
        Box::new(())
    }

    /// Notes a call that has no gate. It has no name until its request is read.
    fn begin_call(&self, _name: Option<CallName>) -> OpenCall {
        Box::new(())
    }

    /// Notes a connection that is left for the next daemon.
    fn note_waiting_connection(&self) {}

    /// Notes the start of an attempt to reach a model server.
    fn watch_server(&self, _server: ModelServer) -> ServerWatch {
        Box::new(|_| ())
    }

    /// Notes a request that may ask for the next step in a way that the proxy does not know.
    fn count_unrecognized(&self, path: &str);
}

/// A boundary that has begun. Its checkpoint may not be captured yet.
pub struct EndOfTurn<G> {
    pub gate: G,
    /// The answer to replay, if the journal has one for this request. The model is not asked then.
    pub journaled: Option<Answer>,
}

/// Holds one answer back. The proxy calls its methods in this order. It cancels any of them if the
/// agent hangs up, and drops the gate if the model breaks off.
pub trait AnswerGate: Send + 'static {
    /// Waits until the sandbox is captured for this request. The answer does not count as passing.
    fn wait_for_capture(&mut self) -> impl Future<Output = ()> + Send;

    /// Waits until the first byte may pass. Called when the model begins to answer, and again after
    /// [`Self::mark_complete`] if it was still waiting.
    fn wait_to_pass(&mut self) -> impl Future<Output = ()> + Send;

    /// Notes that the model has finished.
    fn mark_complete(&mut self);

    /// Journals an answer, and waits until the agent may act on it. The model had finished it at
    /// `complete_at`. Not called for errors of the model.
    fn release(
        &mut self,
        answer: Answer,
        complete_at: Instant,
    ) -> impl Future<Output = Result<(), ProxyError>> + Send;

    /// Notes that the last byte is on its way to the agent. `written` ends when the proxy has it no
    /// more.
    fn finish(self, written: impl Future<Output = ()> + Send) -> impl Future<Output = ()> + Send;

    /// Notes that the proxy is the cause if the agent gets no answer.
    fn mark_cut(&mut self) {}

    /// Called instead of [`Self::finish`] if the agent hung up before it could act. Returns when
    /// the journal offers the answer to a retry. `answer` yields it and the time of its completion,
    /// or `None` if there is nothing to journal.
    fn abandon(
        self,
        answer: impl Future<Output = Option<(Answer, Instant)>> + Send,
    ) -> impl Future<Output = ()> + Send;
}
