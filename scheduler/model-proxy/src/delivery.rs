//! Passes the response of a turn to its client, as its [`AnswerGate`] allows. `turns` runs one
//! [`Delivery`] for each request.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, header, response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::api::ModelApi;
use crate::framing::Framing;
use crate::generation::{Completion, Generation};
use crate::{Answer, AnswerGate, AnswerHead, Body, ProxyError};

/// A client hears something this often while its response is held.
const KEEP_ALIVE_TIME: Duration = Duration::from_secs(1);
/// The head of a document of this size waits up to [`LARGE_DOCUMENT_TIME`] for its end: only a
/// status can tell a client that the document exceeds the limit.
const LARGE_DOCUMENT_BYTES: usize = 1 << 20;
const LARGE_DOCUMENT_TIME: Duration = Duration::from_secs(20);

/// A part of a body. `Ok(None)` is its regular end.
type Part = std::io::Result<Option<Bytes>>;

/// The response as its client gets it. Dropping it, or the body that it yields, is hanging up.
pub(crate) struct PendingResponse {
    head: oneshot::Receiver<Result<response::Parts, ProxyError>>,
    parts: mpsc::UnboundedReceiver<Part>,
}

impl PendingResponse {
    pub(crate) async fn wait(self) -> Result<Response<Body>, ProxyError> {
        let stopped = |_| ProxyError::Withheld("the proxy is shutting down".into());
        let head = self.head.await.map_err(stopped)??;
        let parts = futures::stream::unfold(self.parts, |mut parts| async {
            let part = parts.recv().await?.transpose()?;
            if part.is_err() {
                // Lets the server send the earlier parts before the error ends the connection.
                tokio::task::yield_now().await;
            }
            Some((part.map(Frame::data), parts))
        });
        let body = StreamBody::new(parts).boxed_unsync();
        Ok(Response::from_parts(head, body))
    }
}

/// The sending end of a [`PendingResponse`].
struct Client {
    api: ModelApi,
    /// `None` once the head is sent.
    head_sender: Option<oneshot::Sender<Result<response::Parts, ProxyError>>>,
    /// The model's head, from the opening of the gate until it is sent.
    head: Option<response::Parts>,
    framing: Framing,
    /// Unbounded, since the whole body has a limit.
    parts: mpsc::UnboundedSender<Part>,
    /// The bytes of the model's body that are sent.
    sent: usize,
    has_events: bool,
    keep_alive_at: Instant,
}

impl Client {
    fn send_head(&mut self) {
        if let Some(head) = self.head.take()
            && let Some(sender) = self.head_sender.take()
        {
            let _ = sender.send(Ok(head));
        }
    }

    /// Sends the head before the length of the body is certain: keep-alives add to it.
    fn begin_body(&mut self) {
        if let Some(head) = &mut self.head {
            head.headers.remove(header::CONTENT_LENGTH);
        }
        self.send_head();
    }

    fn send(&mut self, data: Bytes) {
        if !data.is_empty() {
            let _ = self.parts.send(Ok(Some(data)));
            self.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
        }
    }

    fn send_keep_alive(&mut self) {
        self.begin_body();
        self.send(self.framing.build_keep_alive(self.api, self.has_events));
        self.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
    }

    fn send_end(&mut self, rest: Bytes) {
        self.send_head();
        self.send(rest);
        let _ = self.parts.send(Ok(None));
    }

    /// Ends the response without its held part, which may contain a call that is not journaled.
    fn send_error(&mut self, error: ProxyError) {
        if let Some(sender) = self.head_sender.take() {
            let _ = sender.send(Err(error));
        } else if let ProxyError::Refused(refusal) = &error
            && let Some(event) = self.framing.build_error(self.api, refusal)
        {
            self.send_end(event);
        } else {
            let _ = self.parts.send(Err(std::io::Error::other(error)));
        }
    }
}

/// One response on its way to one client.
pub(crate) struct Delivery<G> {
    generation: Generation,
    gate: G,
    client: Client,
    /// The gate opens only once the model has finished.
    holds_whole: bool,
}

impl<G: AnswerGate> Delivery<G> {
    pub(crate) fn new(
        generation: Generation,
        gate: G,
        holds_whole: bool,
    ) -> (Self, PendingResponse) {
        let ((head_sender, head), (sender, parts)) =
            (oneshot::channel(), mpsc::unbounded_channel());
        let client = Client {
            api: generation.api(),
            head_sender: Some(head_sender),
            head: None,
            framing: Framing::Opaque,
            parts: sender,
            sent: 0,
            has_events: false,
            keep_alive_at: Instant::now(),
        };
        let delivery = Self {
            generation,
            gate,
            client,
            holds_whole,
        };
        (delivery, PendingResponse { head, parts })
    }

    /// Delivers the response. Gives it back if the client hangs up before it could act on it.
    pub(crate) async fn run(mut self) -> Option<(Generation, G)> {
        // The HTTP server drops the receiver when the client hangs up, or has taken the whole body.
        let parts = self.client.parts.clone();
        let passed = tokio::select! {
            biased;
            () = parts.closed() => return Some((self.generation, self.gate)),
            passed = self.pass_response() => passed,
        };
        match passed {
            Ok(rest) => {
                self.client.send_end(rest);
                self.gate.finish(parts.closed()).await;
            }
            Err(e) => self.client.send_error(e),
        }
        None
    }

    /// Sends text once the sandbox is captured. Returns the rest once the agent may act on it.
    async fn pass_response(&mut self) -> Result<Bytes, ProxyError> {
        let head = self.generation.wait_for_head().await?;
        let framing = Framing::from_headers(&head.headers);
        let to_journal = head.status.is_success().then(|| AnswerHead::new(&head));
        if self.holds_whole {
            self.generation.wait_for_end().await?;
        } else if !framing.is_stream() {
            self.wait_for_document().await?;
        }
        self.open_gate().await;
        (self.client.head, self.client.framing) = (Some(head), framing);
        self.client.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
        if framing.is_stream() {
            self.client.begin_body();
        }
        let Completion { body, at } = self.pass_early_text().await?;
        self.gate.mark_complete();
        let rest = body.slice(self.client.sent..);
        let Some(head) = to_journal else {
            return Ok(rest);
        };
        let mut release = std::pin::pin!(self.gate.release(Answer { head, body }, at));
        loop {
            tokio::select! {
                released = &mut release => return released.map(|()| rest),
                () = sleep_until(self.client.keep_alive_at) => self.client.send_keep_alive(),
            }
        }
    }

    /// Gives a document a moment to arrive whole. It then keeps no capture waiting.
    async fn wait_for_document(&mut self) -> Result<(), ProxyError> {
        let mut end = timeout(KEEP_ALIVE_TIME, self.generation.wait_for_end()).await;
        if end.is_err() && self.generation.len() > LARGE_DOCUMENT_BYTES {
            end = timeout(LARGE_DOCUMENT_TIME, self.generation.wait_for_end()).await;
        }
        end.map_or(Ok(()), |end| end.map(drop))
    }

    async fn open_gate(&mut self) {
        tokio::select! {
            biased;
            _ = self.generation.wait_for_end() => {}
            () = self.gate.wait_to_pass() => return,
        }
        self.gate.mark_complete();
        self.gate.wait_to_pass().await;
    }

    /// Sends early text until the model has finished. Keep-alives stand in for held bytes only, so
    /// that the client still notices a model that hangs.
    async fn pass_early_text(&mut self) -> Result<Completion, ProxyError> {
        // The length of the body when the client last heard something.
        let mut told = 0;
        loop {
            let snapshot = self.generation.take_snapshot(self.client.sent);
            if !snapshot.early.is_empty() {
                self.client.sent += snapshot.early.len();
                self.client.has_events = snapshot.has_events;
                self.client.send(snapshot.early);
                told = self.client.sent;
            }
            if let Some(end) = snapshot.end {
                return end;
            }
            let has_news = snapshot.len > told || self.client.head.is_some();
            tokio::select! {
                biased;
                () = sleep_until(self.client.keep_alive_at), if has_news => {
                    self.client.send_keep_alive();
                    told = snapshot.len;
                }
                () = self.generation.wait_for_change() => {}
            }
        }
    }
}
