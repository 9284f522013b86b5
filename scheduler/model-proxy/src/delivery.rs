//! Passes the response of a turn to its client, as its [`AnswerGate`] allows. `turns` runs one
//! [`Delivery`] for each request.

use std::iter::once;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Response, header, response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::api::ModelApi;
use crate::framing::Framing;
use crate::generation::Completion;
use crate::overflow::Overflow;
use crate::sent_calls::Call;
use crate::{Answer, AnswerGate, AnswerHead, Body, ProxyError};

/// A client hears something this often while its response is held.
const KEEP_ALIVE_TIME: Duration = Duration::from_secs(1);
/// The head of an answer that is held whole waits so long for the answer's end.
const HEAD_TIME: Duration = Duration::from_secs(5);
/// A client that hangs up after so long a wait for held bytes has given up because of the proxy.
const NOTICED_TIME: Duration = Duration::from_secs(2);

/// A part of a body. `Ok(None)` is its regular end.
type Part = std::io::Result<Option<Pieces>>;
/// The HTTP server takes each piece when its client has room for it.
type Pieces = Box<dyn Iterator<Item = std::io::Result<Bytes>> + Send>;

/// The held end of a body.
struct Rest {
    bytes: Bytes,
    overflow: Option<Overflow>,
}

/// The response as its client gets it. Dropping it, or the body that it yields, is hanging up.
pub(crate) struct PendingResponse {
    head: oneshot::Receiver<Result<response::Parts, ProxyError>>,
    parts: mpsc::UnboundedReceiver<Part>,
}

impl PendingResponse {
    pub(crate) async fn wait(self) -> Result<Response<Body>, ProxyError> {
        let stopped = |_| ProxyError::Withheld("the proxy is shutting down".into());
        let head = self.head.await.map_err(stopped)??;
        let parts = stream::unfold(self.parts, |mut parts| async {
            let part = parts.recv().await?.transpose()?;
            if part.is_err() {
                // Lets the server send the earlier parts before the error ends the connection.
                tokio::task::yield_now().await;
            }
            let pieces: Pieces = part.unwrap_or_else(|e| Box::new(once(Err(e))));
            Some((stream::iter(pieces), parts))
        });
        let frames = parts.flatten().map(|piece| piece.map(Frame::data));
        let body = StreamBody::new(frames).boxed_unsync();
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
    /// The time of its request, or of the last byte that it got.
    heard_at: Instant,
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
            let _ = self.parts.send(Ok(Some(Box::new(once(Ok(data))))));
            self.heard_at = Instant::now();
            self.keep_alive_at = self.heard_at + KEEP_ALIVE_TIME;
        }
    }

    /// Sends keep-alives until `wait` is over.
    async fn keep_alive_during<T>(&mut self, wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        loop {
            tokio::select! {
                result = &mut wait => return result,
                () = sleep_until(self.keep_alive_at) => self.send_keep_alive(),
            }
        }
    }

    fn send_keep_alive(&mut self) {
        self.begin_body();
        self.send(self.framing.build_keep_alive(self.api, self.has_events));
        self.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
    }

    fn send_end(&mut self, rest: Rest) {
        self.send_head();
        self.send(rest.bytes);
        if let Some(overflow) = rest.overflow {
            let pieces = overflow.into_pieces();
            let _ = (self.parts).send(pieces.map(|own| Some(Box::new(own) as Pieces)));
        }
        let _ = self.parts.send(Ok(None));
    }

    /// Ends the response without its held part, which may contain a call that is not journaled.
    fn send_error(&mut self, error: ProxyError) {
        if let Some(sender) = self.head_sender.take() {
            let _ = sender.send(Err(error));
        } else if let ProxyError::Refused(refusal) = &error
            && let Some(event) = self.framing.build_error(self.api, refusal)
        {
            self.send_end(Rest {
                bytes: event,
                overflow: None,
            });
        } else {
            let _ = self.parts.send(Err(std::io::Error::other(error)));
        }
    }
}

/// One response on its way to one client.
pub(crate) struct Delivery<G> {
    call: Call,
    gate: G,
    client: Client,
    /// The gate opens only once the model has finished.
    holds_whole: bool,
}

impl<G: AnswerGate> Delivery<G> {
    pub(crate) fn new(call: Call, gate: G, holds_whole: bool) -> (Self, PendingResponse) {
        let ((head_sender, head), (sender, parts)) =
            (oneshot::channel(), mpsc::unbounded_channel());
        let client = Client {
            api: call.generation.api(),
            head_sender: Some(head_sender),
            head: None,
            framing: Framing::Opaque,
            parts: sender,
            sent: 0,
            has_events: false,
            keep_alive_at: Instant::now(),
            heard_at: Instant::now(),
        };
        let delivery = Self {
            call,
            gate,
            client,
            holds_whole,
        };
        (delivery, PendingResponse { head, parts })
    }

    /// Delivers the response. Gives it back if the client hangs up before it could act on it.
    pub(crate) async fn run(mut self, instance_end: &CancellationToken) -> Option<(Call, G)> {
        // The HTTP server drops the receiver when the client hangs up, or has taken the whole body.
        let parts = self.client.parts.clone();
        let passed = tokio::select! {
            biased;
            () = parts.closed() => None,
            passed = self.pass_response() => Some(passed),
            () = instance_end.cancelled() => {
                Some(Err(ProxyError::Withheld("the sandbox's instance has ended".into())))
            }
        };
        match passed {
            Some(Ok(rest)) => {
                self.call.use_up();
                self.client.send_end(rest);
                self.gate.finish(parts.closed()).await;
            }
            Some(Err(e)) => {
                if matches!(e, ProxyError::Withheld(_) | ProxyError::Refused(_)) {
                    self.gate.mark_cut();
                }
                self.client.send_error(e);
            }
            None => {
                if self.has_kept_client_waiting() {
                    self.gate.mark_cut();
                }
                return Some((self.call, self.gate));
            }
        }
        None
    }

    fn has_kept_client_waiting(&self) -> bool {
        let (generation, heard_at) = (&self.call.generation, self.client.heard_at.into_std());
        let is_noticed = |since: std::time::Instant| since.elapsed() >= NOTICED_TIME;
        generation.find_completion_time().is_some_and(is_noticed)
            || is_noticed(heard_at) && generation.has_news(self.client.sent, heard_at)
    }

    /// Sends text once the sandbox is captured. Returns the rest once the agent may act on it.
    async fn pass_response(&mut self) -> Result<Rest, ProxyError> {
        let head = self.call.generation.wait_for_head().await?;
        let to_journal = head.status.is_success().then(|| AnswerHead::new(&head));
        self.client.framing = Framing::from_headers(&head.headers);
        self.client.head = Some(head);
        let Completion { body, overflow, at } = if self.holds_whole {
            self.hold_whole().await?
        } else {
            self.stream_text().await?
        };
        self.client.framing = self.client.framing.refine(&body);
        let bytes = body.slice(self.client.sent..);
        if let Some(head) = to_journal {
            let release = self.gate.release(Answer { head, body }, at);
            self.client.keep_alive_during(release).await?;
        }
        Ok(Rest { bytes, overflow })
    }

    /// Opens the gate when the model begins to answer.
    async fn stream_text(&mut self) -> Result<Completion, ProxyError> {
        let is_stream = self.client.framing.is_stream();
        if !is_stream {
            // A document that arrives whole within a moment keeps no capture waiting.
            let end = timeout(KEEP_ALIVE_TIME, self.call.generation.wait_for_end()).await;
            end.map_or(Ok(()), |end| end.map(drop))?;
        }
        self.open_gate().await;
        self.client.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
        if is_stream {
            self.client.begin_body();
        }
        let completion = self.pass_early_text().await?;
        self.gate.mark_complete();
        Ok(completion)
    }

    /// Opens the gate when the model has finished. The head and the keep-alives of a slow answer
    /// pass beside the gate, so that they delay no capture.
    async fn hold_whole(&mut self) -> Result<Completion, ProxyError> {
        // Gemini CLI does not repeat a request whose head it has got.
        let may_pass_head = self.client.api != ModelApi::Gemini;
        let is_slow = async {
            sleep(HEAD_TIME).await;
            self.gate.wait_for_capture().await;
        };
        let end = tokio::select! {
            end = self.call.generation.wait_for_end() => Some(end),
            () = is_slow, if may_pass_head => None,
        };
        let completion = match end {
            Some(end) => end?,
            None => self.pass_early_text().await?,
        };
        self.gate.mark_complete();
        self.client.framing = self.client.framing.refine(&completion.body);
        if self.client.head.is_none() {
            (self.client.keep_alive_during(self.gate.wait_to_pass())).await;
        } else {
            self.gate.wait_to_pass().await;
            self.client.keep_alive_at = Instant::now() + KEEP_ALIVE_TIME;
        }
        Ok(completion)
    }

    async fn open_gate(&mut self) {
        tokio::select! {
            biased;
            _ = self.call.generation.wait_for_end() => {}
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
            let snapshot = (self.call.generation).take_snapshot(self.client.sent, self.holds_whole);
            if !snapshot.early.is_empty() {
                self.client.begin_body();
                self.client.sent += snapshot.early.len();
                self.client.has_events = snapshot.has_events;
                self.client.send(snapshot.early);
                told = self.client.sent;
            }
            if let Some(end) = snapshot.end {
                return end;
            }
            let has_news = snapshot.len > told || self.client.head.is_some() && !self.holds_whole;
            tokio::select! {
                biased;
                () = sleep_until(self.client.keep_alive_at), if has_news => {
                    self.client.framing = self.call.generation.refine_framing(self.client.framing);
                    self.client.send_keep_alive();
                    told = snapshot.len;
                }
                () = self.call.generation.wait_for_change() => {}
            }
        }
    }
}
