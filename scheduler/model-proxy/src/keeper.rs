//! The traits through which the proxy asks for checkpoints and journals answers. The host's
//! `agent/keeper.rs` and `agent/gate.rs` implement them.

use std::time::Instant;

use crate::{Answer, ProxyError, TurnRequest};

/// Checkpoints the sandbox of an agent, and journals the answers of its model.
pub trait TurnKeeper: Send + Sync + 'static {
    type Gate: AnswerGate;

    /// Starts the checkpoint that ends a turn, and does not wait for it.
    fn begin_boundary(
        &self,
        request: &TurnRequest,
    ) -> impl Future<Output = Result<EndOfTurn<Self::Gate>, ProxyError>> + Send;
}

/// A boundary that has begun. Its checkpoint may not be captured yet.
pub struct EndOfTurn<G> {
    pub gate: G,
    /// The answer to replay, if the journal has one for this request. The model is not asked then.
    pub journaled: Option<Answer>,
}

/// Holds one answer back. The proxy calls its methods in this order, and drops it early if the
/// agent or the model breaks off.
pub trait AnswerGate: Send + 'static {
    /// Waits until the first byte may pass. Called when the model begins to answer.
    fn wait_to_pass(&mut self) -> impl Future<Output = ()> + Send;

    /// Journals a new answer, and waits until the agent may act on it. The model had finished it at
    /// `complete_at`. Not called for replays or for errors of the model.
    fn release(
        &mut self,
        answer: Answer,
        complete_at: Instant,
    ) -> impl Future<Output = Result<(), ProxyError>> + Send;

    /// Notes that the last byte is on its way to the agent.
    fn finish(self) -> impl Future<Output = ()> + Send;
}
