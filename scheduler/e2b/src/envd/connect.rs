//! The server's side of Connect, the RPC protocol of E2B's SDKs, with messages in binary or JSON.
//! `envd::router` wraps its RPC handlers with these functions.
//!
//! A unary message fills the HTTP body. A streamed message follows one byte of flags and four of
//! length. The server ends a stream with a JSON message that may hold an error.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Name;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde_json::json;
use tidepool_basics::tasks;
use tokio::sync::mpsc;
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::io::StreamReader;

use crate::envd::caller::Caller;
use crate::envd::messages::DESCRIPTORS;
use crate::error::{Code, Error, Result};
use crate::gateway::{Gateway, find_header};

const MAX_MESSAGE: usize = 16 << 20;
const HEADER_BYTES: usize = 5;
/// The flag of a stream's last message.
const END_OF_STREAM: u8 = 2;
const QUEUED_MESSAGES: usize = 16;
/// Load balancers close connections that are silent for a minute.
const KEEPALIVE: Duration = Duration::from_secs(25);

type Route = MethodRouter<Arc<Gateway>>;
pub(super) type Requests<Q> = BoxStream<'static, Result<Q>>;

/// Serves a call with one request and one response.
pub(super) fn unary<Q, A, F>(call: fn(Caller, Q) -> F) -> Route
where
    Q: Name + Default + Send + 'static,
    A: Name + Send + 'static,
    F: Future<Output = Result<A>> + Send + 'static,
{
    post(
        move |caller: Result<Caller>, headers: HeaderMap, body: Body| async move {
            let codec = Codec::of(&headers);
            let answer = async {
                let caller = caller?;
                let body = axum::body::to_bytes(body, MAX_MESSAGE)
                    .await
                    .map_err(Error::invalid)?;
                let request = codec.decode(&body)?;
                // A task of its own finishes the call even if the client disconnects.
                let call = tasks::spawn(caller.serve(move |caller| call(caller, request)));
                call.await.map_err(|e| Code::Failed.because(e))?
            };
            let kind = [(CONTENT_TYPE, format!("application/{}", codec.name()))];
            match answer.await {
                Ok(answer) => (kind, codec.encode(&answer)).into_response(),
                Err(e) => (e.status(), Json(e.to_connect_json())).into_response(),
            }
        },
    )
}

/// Serves a call with one request and many responses.
pub(super) fn server_stream<Q, F>(call: fn(Caller, Q, Responses) -> F) -> Route
where
    Q: Name + Default + Send + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    post(
        move |caller: Result<Caller>, headers: HeaderMap, body: Body| async move {
            let codec = Codec::of(&headers);
            let read = async {
                let caller = caller?;
                let mut requests = codec.decode_stream(body);
                match (requests.try_next().await?, requests.try_next().await?) {
                    (Some(request), None) => Ok((caller, request)),
                    _ => Err(Error::invalid("this call takes one message")),
                }
            };
            let read = read.await;
            Responses::stream(codec, move |responses| async move {
                let (caller, request) = read?;
                let served = caller.serve(move |caller| call(caller, request, responses));
                served.await
            })
        },
    )
}

/// Serves a call with many requests and one response.
pub(super) fn client_stream<Q, A, F>(call: fn(Caller, Requests<Q>) -> F) -> Route
where
    Q: Name + Default + Send + 'static,
    A: Name + Send + 'static,
    F: Future<Output = Result<A>> + Send + 'static,
{
    post(
        move |caller: Result<Caller>, headers: HeaderMap, body: Body| async move {
            let codec = Codec::of(&headers);
            let serve = move |caller| call(caller, codec.decode_stream(body));
            let answer = async { caller?.serve(serve).await }.await;
            Responses::stream(
                codec,
                |responses| async move { responses.send(&answer?).await },
            )
        },
    )
}

/// The stream of responses to one call.
pub(super) struct Responses {
    codec: Codec,
    frames: mpsc::Sender<Vec<u8>>,
}

impl Responses {
    /// Runs a call in a task of its own, and answers with the messages that it sends.
    fn stream<F>(codec: Codec, call: impl FnOnce(Self) -> F) -> Response
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (frames, mut queue) = mpsc::channel(QUEUED_MESSAGES);
        let call = call(Self {
            codec,
            frames: frames.clone(),
        });
        tasks::spawn(async move {
            let end = match call.await {
                Ok(()) => json!({}),
                Err(e) => json!({"error": e.to_connect_json()}),
            };
            let _ = frames
                .send(build_frame(END_OF_STREAM, end.to_string().as_bytes()))
                .await;
        });
        let body = futures::stream::poll_fn(move |context| queue.poll_recv(context));
        let kind = [(
            CONTENT_TYPE,
            format!("application/connect+{}", codec.name()),
        )];
        (kind, Body::from_stream(body.map(Ok::<_, !>))).into_response()
    }

    pub(super) async fn send(&self, message: &impl Name) -> Result<()> {
        let frame = build_frame(0, &self.codec.encode(message));
        self.frames
            .send(frame)
            .await
            .map_err(|_| describe_departure())
    }

    /// Waits for `next`. Sends `keepalive` meanwhile, and fails if the client disconnects.
    pub(super) async fn wait_for<T>(
        &self,
        next: impl Future<Output = Result<T>>,
        keepalive: &impl Name,
    ) -> Result<T> {
        tokio::pin!(next);
        loop {
            tokio::select! {
                next = &mut next => return next,
                () = self.frames.closed() => return Err(describe_departure()),
                () = tokio::time::sleep(KEEPALIVE) => self.send(keepalive).await?,
            }
        }
    }
}

fn describe_departure() -> Error {
    Code::Failed.because("the client is gone")
}

fn build_frame(flags: u8, message: &[u8]) -> Vec<u8> {
    [&[flags][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

#[derive(Clone, Copy)]
enum Codec {
    Binary,
    Json,
}

impl Codec {
    fn of(headers: &HeaderMap) -> Self {
        match find_header(headers, "Content-Type") {
            Some(kind) if kind.ends_with("proto") => Self::Binary,
            _ => Self::Json,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Binary => "proto",
            Self::Json => "json",
        }
    }

    fn encode<M: Name>(self, message: &M) -> Vec<u8> {
        let binary = message.encode_to_vec();
        let Self::Json = self else { return binary };
        let message = DynamicMessage::decode(find_descriptor::<M>(), &binary[..]);
        // JSON fails for a time outside the years 1 to 9999. `entries.rs` clamps file times.
        serde_json::to_vec(&message.expect("it has this type")).expect("its times are in range")
    }

    fn decode<M: Name + Default>(self, bytes: &[u8]) -> Result<M> {
        let Self::Json = self else {
            return M::decode(bytes).map_err(Error::invalid);
        };
        let mut json = serde_json::Deserializer::from_slice(bytes);
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message =
            DynamicMessage::deserialize_with_options(find_descriptor::<M>(), &mut json, &options);
        message
            .map_err(Error::invalid)?
            .transcode_to()
            .map_err(Error::invalid)
    }

    fn decode_stream<M: Name + Default + 'static>(self, body: Body) -> Requests<M> {
        let bytes = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
        // Each frame keeps its header, so `frame[0]` holds the flags.
        let frames = LengthDelimitedCodec::builder()
            .length_field_offset(1)
            .length_adjustment(HEADER_BYTES as isize)
            .num_skip(0)
            .max_frame_length(MAX_MESSAGE)
            .new_read(bytes);
        let messages = frames.map(move |frame| match frame.map_err(Error::invalid)? {
            frame if frame[0] == 0 => self.decode(&frame[HEADER_BYTES..]),
            _ => Err(Error::not_offered("compressed messages")),
        });
        messages.boxed()
    }
}

fn find_descriptor<M: Name>() -> MessageDescriptor {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("valid descriptors"));
    POOL.get_message_by_name(&M::full_name())
        .expect("a message of wire/")
}
