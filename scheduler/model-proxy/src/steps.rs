//! Reads an HTTP request that may ask for the next step, and asks the model while the sandbox is
//! checkpointed. `proxy` and `interception` call it, each with its own way to the model.

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full};
use tidepool_basics::tasks;

use crate::api::{ModelApi, RequestTarget, TurnRequest};
use crate::budget::Reservation;
use crate::turns::{Turns, parse_request};
use crate::{Body, MAX_BODY, OpenCall, Peer, ProxyError, TurnKeeper, box_body};

/// A request whose path is that of a step.
pub(crate) struct StepRequest {
    pub(crate) api: ModelApi,
    pub(crate) target: RequestTarget,
    pub(crate) request: Request<Body>,
    pub(crate) peer: Option<Peer>,
    /// It stands for the call until the call has a gate.
    pub(crate) unread: Option<OpenCall>,
}

/// The result of a request whose path is that of a step.
pub enum Outcome {
    Answered(Response<Body>),
    /// It is a side task, or has no JSON. It has not been sent.
    NoStep(Request<Body>),
}

impl<K: TurnKeeper> Turns<K> {
    /// Calls `send` unless the journal or an earlier call has the answer.
    pub(crate) async fn answer_step<F>(
        &self,
        step: StepRequest,
        send: impl FnOnce(Request<Body>) -> F,
    ) -> Result<Outcome, ProxyError>
    where
        F: Future<Output = Result<Response<Body>, ProxyError>> + Send + 'static,
    {
        let (mut head, body) = step.request.into_parts();
        let mut memory = self.calls.memory.begin_reservation();
        let json = read_body(body, &mut memory).await?;
        let encoding = head.headers.get(header::CONTENT_ENCODING).cloned();
        let target = step.target.clone();
        let side_tasks = self.side_tasks;
        let read = move |body: &_| TurnRequest::read(step.api, &target, body, side_tasks);
        let parsed = match parse_request(json.clone(), encoding, read).await {
            Err(ProxyError::Refused(_)) => {
                let (target, body) = (step.target.clone(), json.clone());
                let hash = move || TurnRequest::of_bytes(step.api, &target, &body);
                let turn = tasks::spawn_blocking(hash).await;
                Some(Some(turn.map_err(ProxyError::broken)?))
            }
            parsed => parsed?,
        };
        if parsed.is_none() {
            self.keeper.count_unrecognized(&step.target.path);
        }
        let body = box_body(Full::new(json));
        let Some(turn) = parsed.flatten() else {
            return Ok(Outcome::NoStep(Request::from_parts(head, body)));
        };
        let (response, feed) = self.begin_turn(turn, step.peer).await?;
        drop(step.unread);
        // The proxy cannot read compressed events.
        let identity = HeaderValue::from_static("identity");
        head.headers.insert(header::ACCEPT_ENCODING, identity);
        let sent = send(Request::from_parts(head, body));
        let asked = async move {
            let _memory = memory;
            sent.await
        };
        if let Some(feed) = feed {
            tasks::spawn(feed.copy(asked));
        } else {
            drop(asked);
        }
        response.wait().await.map(Outcome::Answered)
    }
}

async fn read_body(mut body: Body, memory: &mut Reservation) -> Result<Bytes, ProxyError> {
    let (mut whole, mut refusal, mut discarded) = (BytesMut::new(), None, 0);
    // Read on after a refusal: a client that is cut off while it sends never sees the status.
    while discarded <= 4 * MAX_BODY
        && let Some(frame) = body.frame().await
    {
        let data = frame.map_err(ProxyError::broken)?.into_data();
        let data = data.unwrap_or_default();
        refusal = refusal.or_else(|| memory.grow(data.len()).err());
        if refusal.is_none() {
            whole.extend_from_slice(&data);
        } else {
            discarded += data.len();
        }
    }
    refusal.map_or(Ok(whole.freeze()), Err)
}
