//! Passes the answer of a turn to the agent, as its [`AnswerGate`] allows. `proxy` calls it.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use http::{Response, header, response};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::sync::{mpsc, oneshot};

use crate::answer::{Answer, AnswerHead};
use crate::{AnswerGate, Body, BoxError, EarlyText, MAX_BODY, ModelApi, ProxyError};

/// A part of a body. `Ok(None)` is its regular end.
type Part = std::io::Result<Option<Bytes>>;

/// The sending end of a body. Unbounded, since the whole body is at most [`MAX_BODY`].
struct BodySender(mpsc::UnboundedSender<Part>);

impl BodySender {
    fn new() -> (Self, Body) {
        let (tx, rx) = mpsc::unbounded_channel::<Part>();
        let parts = futures::stream::unfold(rx, |mut rx| async {
            let part = rx.recv().await?.transpose()?;
            if part.is_err() {
                // Lets the server send the earlier parts before the error ends the connection.
                tokio::task::yield_now().await;
            }
            Some((part.map(Frame::data), rx))
        });
        (Self(tx), StreamBody::new(parts).boxed_unsync())
    }

    fn send(&self, data: Bytes) {
        if !data.is_empty() {
            let _ = self.0.send(Ok(Some(data)));
        }
    }

    /// Ends the body, and then the gate. If the agent is gone, the gate is only dropped.
    async fn finish(self, rest: Bytes, gate: impl AnswerGate) {
        if self.0.is_closed() {
            return;
        }
        self.send(rest);
        let _ = self.0.send(Ok(None));
        // The HTTP server drops the receiver once it has taken the whole body.
        self.0.closed().await;
        gate.finish().await;
    }

    fn break_off(self, error: BoxError) {
        let _ = self.0.send(Err(std::io::Error::other(error)));
    }
}

/// Sends a journaled answer.
pub(crate) async fn replay_answer(answer: Answer, mut gate: impl AnswerGate) -> Response<Body> {
    gate.wait_to_pass().await;
    let (agent, body) = BodySender::new();
    tokio::spawn(agent.finish(answer.body, gate));
    Response::from_parts(answer.head.to_replay(), body)
}

/// Sends a new answer: text once the sandbox is captured, the rest once the agent may act on it.
pub(crate) async fn deliver_answer(
    api: ModelApi,
    response: Response<Incoming>,
    mut gate: impl AnswerGate,
) -> Result<Response<Body>, ProxyError> {
    let (head, from_model) = response.into_parts();
    let mut early = EarlyText::new(api, is_event_stream(&head));
    let to_journal = head.status.is_success().then(|| AnswerHead::new(&head));
    let (agent, body) = BodySender::new();
    let (pass, may_pass) = oneshot::channel();
    tokio::spawn(async move {
        let opened = async {
            gate.wait_to_pass().await;
            let _ = pass.send(());
        };
        // Keep reading the model's answer while the gate is shut.
        let read = async {
            (
                read_body(from_model, &mut early, &agent).await,
                Instant::now(),
            )
        };
        let (whole, complete_at) = tokio::select! {
            ((), read) = futures::future::join(opened, read) => read,
            () = agent.0.closed() => return,
        };
        // After an error, drop the held part: it may contain a tool call that is not journaled.
        let body = match whole {
            Ok(body) => body,
            Err(e) => return agent.break_off(e),
        };
        if let Some(head) = to_journal
            && let Err(e) = gate.release(Answer { head, body }, complete_at).await
        {
            return agent.break_off(e.into());
        }
        agent.finish(early.finish(), gate).await;
    });
    // The agent gets no byte before the response is returned; early text is only queued so far.
    let passed = may_pass.await;
    passed.map_err(|_| ProxyError::Withheld("the proxy is shutting down".into()))?;
    Ok(Response::from_parts(head, body))
}

/// Reads a whole answer, and queues its early text for the agent.
async fn read_body(
    body: Incoming,
    early: &mut EarlyText,
    agent: &BodySender,
) -> Result<Bytes, BoxError> {
    let mut body = Limited::new(body, MAX_BODY);
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            whole.extend_from_slice(&data);
            agent.send(early.push(&data));
        }
    }
    Ok(whole.freeze())
}

fn is_event_stream(head: &response::Parts) -> bool {
    let kind = head.headers.get(header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok());
    kind.is_some_and(|kind| kind.starts_with("text/event-stream"))
}
