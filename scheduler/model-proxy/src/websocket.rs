//! Relays the messages of a WebSocket that `proxy` has opened. In the WebSocket mode of the
//! Responses API, each `response.create` is a turn.
//!
//! The events of a turn are written as server-sent events, so that they are held, journaled and
//! replayed like any other response. Responses with the same `stream_id` form a *lane*, and follow
//! one another.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tidepool_basics::tasks;
use tokio::sync::{mpsc, oneshot};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::api::{ModelApi, RequestTarget};
use crate::budget::Reservation;
use crate::delivery::PendingResponse;
use crate::error::Refusal;
use crate::generation::Feed;
use crate::keys::ApiKey;
use crate::permit::Permit;
use crate::socket::{MessageSink, Messages, explain_error, open_socket};
use crate::turns::{Turns, parse_request};
use crate::{Peer, ProxyError, TurnKeeper, TurnRequest};

const MAX_LANE_NAME_BYTES: usize = 1024;
const LAST_EVENTS: [&str; 4] = [
    "response.completed",
    "response.failed",
    "response.incomplete",
    "error",
];

/// The fields of a message that decide its way.
#[derive(Default, Deserialize)]
struct Envelope {
    #[serde(rename = "type", default)]
    kind: String,
    stream_id: Option<String>,
}

/// The next thing that a lane sends to the client.
enum Output {
    Response(PendingResponse),
    Message(Message, Reservation),
}

#[derive(Default)]
struct Lane {
    /// The responses that the model still owes, oldest first. `None` stands for a side task.
    feeds: VecDeque<Option<Feed>>,
    /// Ends when the client has everything that was queued so far.
    sent: Option<oneshot::Receiver<()>>,
}

impl Lane {
    fn is_idle(&mut self) -> bool {
        let is_sending = |sent: &mut oneshot::Receiver<()>| {
            sent.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        };
        self.feeds.is_empty() && !self.sent.as_mut().is_some_and(is_sending)
    }
}

/// One WebSocket between a client and a service.
pub(crate) struct Relay<K> {
    turns: Arc<Turns<K>>,
    target: RequestTarget,
    key: Option<ApiKey>,
    peer: Option<Peer>,
    /// Whether it speaks the Responses API. Otherwise its messages end no turn.
    has_turns: bool,
    lanes: Mutex<HashMap<Option<String>, Lane>>,
}

impl<K: TurnKeeper> Relay<K> {
    pub(crate) fn new(
        turns: Arc<Turns<K>>,
        target: RequestTarget,
        key: Option<ApiKey>,
        peer: Option<Peer>,
    ) -> Self {
        let has_turns = target.path.ends_with("/responses");
        if !has_turns {
            turns.keeper.count_unrecognized(&target.path);
        }
        Self {
            turns,
            target,
            key,
            peer,
            has_turns,
            lanes: Mutex::default(),
        }
    }

    /// Relays until the client hangs up, or until it has everything from a service that hung up.
    /// The end of the permit closes the socket with an error.
    pub(crate) async fn run(self, client: OnUpgrade, service: OnUpgrade, permit: Permit) {
        let Ok((client, service)) = tokio::try_join!(client, service) else {
            return;
        };
        let reserve = || self.turns.calls.memory.begin_reservation();
        let (mut to_client, from_client) = open_socket(client, Role::Server, reserve()).await;
        let (to_service, from_service) = open_socket(service, Role::Client, reserve()).await;
        let (outbox, mut outgoing) = mpsc::channel(1);
        let relay = async {
            tokio::select! {
                ended = self.read_client(from_client, to_service, &outbox) => ended,
                ended = self.read_service(from_service, &outbox) => ended,
                refusal = permit.wait_for_end() => Err(refusal),
            }
        };
        let relay = async {
            let last = match relay.await {
                Ok(close) => close,
                Err(ProxyError::Refused(refusal)) => {
                    let _ = outbox.send(build_error(&refusal)).await;
                    Message::Close(None)
                }
                Err(_) => Message::Close(None),
            };
            let _ = outbox.send(last).await;
            std::future::pending().await
        };
        let write = async {
            while let Some(message) = outgoing.recv().await {
                let is_last = message.is_close();
                if to_client.send(message).await.is_err() || is_last {
                    break;
                }
            }
            // Sends the answer to a close of the client.
            let _ = to_client.close().await;
        };
        tokio::select! {
            () = relay => {}
            () = write => {}
        }
    }

    /// Returns the message that closes the client's socket.
    async fn read_client(
        &self,
        mut messages: Messages,
        mut service: MessageSink,
        outbox: &mpsc::Sender<Message>,
    ) -> Result<Message, ProxyError> {
        while let Some(message) = messages.next().await {
            let message = message.map_err(|e| explain_error(e, "request"))?;
            let is_for_model = match &message {
                Message::Text(text) if self.has_turns => {
                    self.handle_request(text.clone().into(), outbox).await?
                }
                // Each socket answers pings by itself.
                Message::Ping(_) | Message::Pong(_) => false,
                _ => true,
            };
            let is_last = message.is_close();
            // `read_service` notices a service that has hung up.
            if is_for_model {
                let _ = service.send(message).await;
            }
            if is_last {
                break;
            }
        }
        Ok(Message::Close(None))
    }

    /// Begins a turn if the message asks for a step. Returns whether the model has to get it.
    async fn handle_request(
        &self,
        json: Bytes,
        outbox: &mpsc::Sender<Message>,
    ) -> Result<bool, ProxyError> {
        let (target, side_tasks) = (self.target.clone(), self.turns.side_tasks);
        let read = move |body: &Value| {
            let turn = || TurnRequest::read(ModelApi::OpenAiResponses, &target, body, side_tasks);
            let lane = body["stream_id"].as_str().map(str::to_owned);
            (body["type"] == "response.create").then(|| (lane, turn()))
        };
        let Some((lane, turn)) = parse_request(json, None, read).await?.flatten() else {
            return Ok(true);
        };
        if lane.as_ref().is_some_and(|l| l.len() > MAX_LANE_NAME_BYTES) {
            let reason = format!("a stream_id has at most {MAX_LANE_NAME_BYTES} bytes");
            return Err(ProxyError::refuse(StatusCode::BAD_REQUEST, reason));
        }
        match turn {
            Some(turn) => self.begin_turn(turn, lane, outbox).await,
            None => {
                let mut lanes = self.lanes.lock();
                lanes.entry(lane).or_default().feeds.push_back(None);
                Ok(true)
            }
        }
    }

    /// Returns whether the model has to write the turn's response.
    async fn begin_turn(
        &self,
        turn: TurnRequest,
        lane: Option<String>,
        outbox: &mpsc::Sender<Message>,
    ) -> Result<bool, ProxyError> {
        let (response, feed) = self.turns.begin_turn(turn, self.peer).await?;
        let mut lanes = self.lanes.lock();
        lanes.retain(|_, lane| !lane.is_idle());
        let lane = lanes.entry(lane).or_default();
        queue_output(lane, Output::Response(response), outbox);
        let asks_model = feed.is_some();
        lane.feeds.extend(feed.map(Some));
        Ok(asks_model)
    }

    /// Returns the message that closes the client's socket, once all lanes are sent.
    async fn read_service(
        &self,
        mut messages: Messages,
        outbox: &mpsc::Sender<Message>,
    ) -> Result<Message, ProxyError> {
        let ended = loop {
            let message = match messages.next().await {
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                Some(Ok(Message::Close(frame))) => break Ok(Message::Close(frame)),
                Some(Ok(message)) => self.mask_key(message),
                Some(Err(e)) => break Err(explain_error(e, "response")),
                None => break Ok(Message::Close(None)),
            };
            if self.has_turns {
                self.handle_event(message, outbox).await?;
            } else {
                let _ = outbox.send(message).await;
            }
        };
        let lanes = std::mem::take(&mut *self.lanes.lock());
        // Dropping the feeds breaks the unfinished responses off. Complete ones are still sent.
        let sent: Vec<_> = lanes.into_values().filter_map(|lane| lane.sent).collect();
        futures::future::join_all(sent).await;
        ended
    }

    fn mask_key(&self, message: Message) -> Message {
        let Some(key) = &self.key else {
            return message;
        };
        let (is_text, mut bytes) = (message.is_text(), message.into_data().to_vec());
        key.mask(&mut bytes);
        if is_text {
            Message::text(String::from_utf8_lossy(&bytes).into_owned())
        } else {
            Message::binary(bytes)
        }
    }

    /// Adds an event of the service to the oldest open response of its lane.
    async fn handle_event(
        &self,
        message: Message,
        outbox: &mpsc::Sender<Message>,
    ) -> Result<(), ProxyError> {
        let text = message.to_text().unwrap_or_default();
        let Envelope { kind, stream_id } = serde_json::from_str(text).unwrap_or_default();
        let is_receipt = kind.starts_with("response.steer.") || kind.contains("_buffer.");
        let is_open = |lane: &Lane| !lane.feeds.is_empty();
        let is_open = self.lanes.lock().get(&stream_id).is_some_and(is_open);
        if !is_open && !is_receipt && kind.starts_with("response.") {
            // After steering, the service begins a response by itself. It may call tools too.
            let event = serde_json::json!({ "unasked": text });
            let turn = TurnRequest::read(ModelApi::OpenAiResponses, &self.target, &event, &[]);
            let turn = turn.expect("there are no side tasks");
            self.begin_turn(turn, stream_id.clone(), outbox).await?;
        } else if is_open && is_receipt {
            let _ = outbox.send(message).await;
            return Ok(());
        }
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(stream_id).or_default();
        if let Some(Some(feed)) = lane.feeds.front() {
            write_event(feed, text);
        } else {
            let memory = self
                .turns
                .calls
                .memory
                .reserve(message.len() + MAX_LANE_NAME_BYTES)?;
            queue_output(lane, Output::Message(message, memory), outbox);
        }
        if LAST_EVENTS.contains(&&*kind)
            && let Some(Some(feed)) = lane.feeds.pop_front()
        {
            feed.complete();
        }
        Ok(())
    }
}

fn build_error(refusal: &Refusal) -> Message {
    Message::text(refusal.to_json().to_string())
}

fn write_event(feed: &Feed, json: &str) {
    if !feed.has_head() {
        let (mut head, ()) = Response::new(()).into_parts();
        let kind = HeaderValue::from_static("text/event-stream");
        head.headers.insert(header::CONTENT_TYPE, kind);
        feed.set_head(head);
    }
    // A line break in JSON is only white space.
    feed.push(format!("data: {}\n\n", json.replace(['\r', '\n'], " ")).as_bytes());
}

/// Sends an output after the earlier ones of its lane. A broken response closes the socket.
fn queue_output(lane: &mut Lane, output: Output, outbox: &mpsc::Sender<Message>) {
    let (done, sent) = oneshot::channel::<()>();
    let (earlier, outbox) = (lane.sent.replace(sent), outbox.clone());
    tasks::spawn(async move {
        let _done = done;
        let send = async {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            match output {
                Output::Message(message, _memory) => _ = outbox.send(message).await,
                Output::Response(response) => {
                    if send_events(response, &outbox).await.is_none() {
                        let _ = outbox.send(Message::Close(None)).await;
                    }
                }
            }
        };
        tokio::select! {
            () = send => {}
            () = outbox.closed() => {}
        }
    });
}

/// Sends the data of each event as a message. Returns `None` if the response breaks off.
async fn send_events(response: PendingResponse, outbox: &mpsc::Sender<Message>) -> Option<()> {
    let mut body = response.wait().await.ok()?.into_body();
    let mut unsent = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let piece = frame.ok()?.into_data().ok()?;
        unsent.extend_from_slice(&piece);
        // The pieces of an overflow end anywhere.
        let Some(last_break) = memchr::memrchr(b'\n', &piece) else {
            continue;
        };
        let events = unsent.split_to(unsent.len() - piece.len() + last_break + 1);
        let lines = std::str::from_utf8(&events).ok()?.lines();
        for data in lines.filter_map(|line| line.strip_prefix("data: ")) {
            outbox.send(Message::text(data)).await.ok()?;
        }
    }
    Some(())
}
