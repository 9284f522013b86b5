//! The HTTP server of the scripted model: adds latency, breaks connections and records the
//! requested steps. `main.rs` runs it as a program; tests run it in their own process.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::net::TcpListener;

use crate::api::{ModelApi, Step};
use crate::script::Script;

const MAX_REQUEST: usize = 64 << 20;
/// Long enough to send the start of an answer.
const SEND_TIME: Duration = Duration::from_millis(50);
const KEEP_ALIVE_TIME: Duration = Duration::from_millis(500);

/// The moment at which a connection breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Break {
    BeforeAnswer,
    AfterHead,
    WithinBody,
}

/// How the server behaves.
pub struct Behavior {
    pub script: Script,
    /// How long the model thinks.
    pub latency: RangeInclusive<Duration>,
    /// How long a stream pauses with keep-alives, after the start of its tool call.
    pub stream_time: Duration,
    /// Entry `n` says where the `n`th request with tools breaks, whichever step it asks for.
    /// `None`, or no entry, gives a whole answer.
    pub breaks: Vec<Option<Break>>,
    /// The same seed gives each step the same latency.
    pub seed: u64,
    /// Runs at each request with tools, before the model thinks.
    pub before_thinking: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl Behavior {
    pub fn new(script: Script, latency: RangeInclusive<Duration>) -> Self {
        Self {
            script,
            latency,
            stream_time: Duration::ZERO,
            breaks: Vec::new(),
            seed: 0,
            before_thinking: None,
        }
    }
}

/// The state of a server.
pub struct ModelServer {
    behavior: Behavior,
    asked: Mutex<Vec<usize>>,
}

impl ModelServer {
    pub fn new(behavior: Behavior) -> Arc<Self> {
        let asked = Mutex::default();
        Arc::new(Self { behavior, asked })
    }

    /// Returns the step of each request with tools so far, oldest first. Steps count from 0.
    pub fn asked(&self) -> Vec<usize> {
        self.asked.lock().clone()
    }

    /// Accepts connections until the returned future is dropped. Open connections outlive it.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) -> io::Result<()> {
        loop {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            let server = self.clone();
            let service = service_fn(move |request| server.clone().answer(request));
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
        }
    }

    /// Answers a request. An error breaks the connection.
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let path = request.uri().path().to_owned();
        let body = Limited::new(request.into_body(), MAX_REQUEST)
            .collect()
            .await;
        let body = body.map_err(io::Error::other)?.to_bytes();
        let request: Value = serde_json::from_slice(&body).unwrap_or_default();
        let Some(api) = ModelApi::of_path(&path) else {
            // A list of models, or a count of tokens.
            return Ok(respond(
                "application/json",
                vec![Ok("{\"data\": []}".into())],
            ));
        };
        // A request without tools is a side task, such as the choice of a title.
        let (broken, step) = if api.list_tools(&request).is_empty() {
            (None, Step::End)
        } else {
            let broken = self.think_about(api.count_tool_calls(&request)).await?;
            (broken, self.behavior.script.next_step(api, &request))
        };
        let id = format!("{:016x}", rand::random::<u64>());
        let model = request["model"].as_str().unwrap_or("scripted");
        let (kind, text) = if api.wants_stream(&path, &request) {
            if !self.behavior.stream_time.is_zero() && matches!(step, Step::Run(_)) {
                let events = api.stream(&id, model, &step);
                return Ok(stream_slowly(api, events, self.behavior.stream_time));
            }
            ("text/event-stream", api.stream(&id, model, &step).concat())
        } else {
            (
                "application/json",
                api.answer(&id, model, &step).to_string(),
            )
        };
        let break_off = || io::Error::other("broken on purpose");
        Ok(match broken {
            None => respond(kind, vec![Ok(text)]),
            Some(Break::BeforeAnswer) => return Err(break_off()),
            Some(Break::AfterHead) => respond(kind, vec![Err(break_off())]),
            Some(Break::WithinBody) => {
                let half = text.chars().take(text.chars().count() / 2).collect();
                respond(kind, vec![Ok(half), Err(break_off())])
            }
        })
    }

    /// Records a request for a step and sleeps for the latency. Returns where to break the answer.
    async fn think_about(&self, step: usize) -> io::Result<Option<Break>> {
        let behavior = &self.behavior;
        let broken = {
            let mut asked = self.asked.lock();
            asked.push(step);
            behavior.breaks.get(asked.len() - 1).copied().flatten()
        };
        if let Some(hook) = behavior.before_thinking.clone() {
            tokio::task::spawn_blocking(move || hook()).await?;
        }
        let mut random = StdRng::seed_from_u64(behavior.seed << 16 | step as u64);
        tokio::time::sleep(random.random_range(behavior.latency.clone())).await;
        Ok(broken)
    }
}

type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, io::Error>;

/// Builds a stream that pauses for `time` after the start of its tool call.
fn stream_slowly(api: ModelApi, mut events: Vec<String>, time: Duration) -> Response<Body> {
    let call = events.iter().position(|event| event.contains("\"call_"));
    let rest = events.split_off(call.map_or(0, |at| at + 1)).concat();
    let keep_alive = match api {
        ModelApi::AnthropicMessages => "event: ping\ndata: {\"type\": \"ping\"}\n\n",
        ModelApi::OpenAiResponses => "event: keepalive\ndata: {\"type\":\"keepalive\"}\n\n",
        ModelApi::OpenAiChat | ModelApi::Gemini => "\n\n",
    };
    let start = tokio::time::Instant::now();
    let pauses = (0..).map(|n| n * KEEP_ALIVE_TIME).skip(1);
    let pauses = pauses.take_while(move |pause| *pause < time);
    let parts = [(Duration::ZERO, events.concat())]
        .into_iter()
        .chain(pauses.map(move |pause| (pause, keep_alive.to_owned())))
        .chain([(time, rest)]);
    let frames = futures::stream::iter(parts).then(move |(after, text)| async move {
        tokio::time::sleep_until(start + after).await;
        Ok(Frame::data(Bytes::from(text)))
    });
    respond("text/event-stream", Vec::new()).map(|_| StreamBody::new(frames).boxed_unsync())
}

/// Builds an answer. An error among its parts breaks the connection there.
fn respond(kind: &'static str, parts: Vec<io::Result<String>>) -> Response<Body> {
    let parts = futures::stream::iter(parts).then(|part| async {
        if part.is_err() {
            // Otherwise the connection breaks before the start of the answer is sent.
            tokio::time::sleep(SEND_TIME).await;
        }
        part.map(|text| Frame::data(Bytes::from(text)))
    });
    let mut response = Response::new(StreamBody::new(parts).boxed_unsync());
    let kind = HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
