//! The client of the host's API, which `tidepool_proto::api` describes. The gateway reaches
//! sandboxes and the store only through it.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use axum::response::Response;
use bytes::Bytes;
use hyper::rt::{Read, Write};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::Event;
use tidepool_proto::api::files::FileError;
use tokio::net::UnixStream;

use crate::error::{Code, Error, Result};

const MAX_DOCUMENT: usize = 64 << 20;
/// How long a request is repeated. A failover takes some seconds.
const RETRY_TIME: Duration = Duration::from_secs(120);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A request that is safe to repeat.
pub(crate) struct Call {
    pub(crate) method: Method,
    /// Below `/v1`.
    pub(crate) path: String,
    pub(crate) body: Bytes,
    /// Asks for a TCP stream.
    pub(crate) is_upgrade: bool,
}

impl Call {
    pub(crate) fn new(method: Method, path: impl Into<String>, body: Bytes) -> Self {
        Self {
            method,
            path: path.into(),
            body,
            is_upgrade: false,
        }
    }

    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, Bytes::new())
    }

    pub(crate) fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("a request has only text keys");
        Self::new(Method::POST, path, body.into())
    }
}

/// The pace and the limit of the repetitions of one request.
pub(crate) struct Retry {
    /// Set by the first failure.
    until: Option<Instant>,
    pause: Duration,
}

impl Retry {
    pub(crate) fn new() -> Self {
        Self {
            until: None,
            pause: FIRST_PAUSE,
        }
    }

    /// Pauses before the next try, or returns the error if there shall be none.
    pub(crate) async fn pause_after(&mut self, error: Error) -> Result<()> {
        let until = *self.until.get_or_insert(Instant::now() + RETRY_TIME);
        if error.code != Code::Unavailable || Instant::now() > until {
            return Err(error);
        }
        tokio::time::sleep(self.pause).await;
        self.pause = MAX_PAUSE.min(self.pause * 2);
        Ok(())
    }
}

pub(crate) struct HostClient {
    pub(crate) socket: PathBuf,
}

impl HostClient {
    /// Returns the result of a call. Repeats it while the cluster is unavailable.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, call: Call) -> Result<T> {
        let mut retry = Retry::new();
        loop {
            match self.ask_once(&call).await {
                Ok(result) => return Ok(result),
                Err(e) => retry.pause_after(e).await?,
            }
        }
    }

    pub(crate) async fn ask_once<T: DeserializeOwned>(&self, call: &Call) -> Result<T> {
        read_result(self.send(call, call.body.clone().into()).await?).await
    }

    /// Sends a call once, with `body` in place of `call.body`. A status from 400 on is an error.
    pub(crate) async fn send(&self, call: &Call, body: Body) -> Result<Response> {
        let mut request = Request::builder()
            .method(&call.method)
            .uri(format!("/v1{}", call.path))
            .header(HOST, "tidepool")
            .header(CONTENT_TYPE, "application/json");
        if call.is_upgrade {
            request = request.header(CONNECTION, "upgrade").header(UPGRADE, "tcp");
        }
        let request = request.body(body).map_err(Error::invalid)?;
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(describe_break)?;
        let response = exchange(TokioIo::new(stream), request).await?;
        if response.status().as_u16() < 400 {
            return Ok(response);
        }
        let body = read_body(response).await?;
        // Every `ApiError` also parses as a `FileError`.
        Err(match serde_json::from_slice::<FileError>(&body) {
            Ok(error) => error.into(),
            Err(_) => Error::invalid(String::from_utf8_lossy(&body)),
        })
    }
}

/// Sends one request on a connection of its own.
pub(crate) async fn exchange(
    stream: impl Read + Write + Unpin + Send + 'static,
    request: Request,
) -> Result<Response> {
    let handshake = hyper::client::conn::http1::handshake(stream);
    let (mut sender, connection) = handshake.await.map_err(describe_break)?;
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await.map_err(describe_break)?;
    Ok(response.map(Body::new))
}

/// Reads a JSON response. If it is a stream of events, the last event holds the result.
pub(crate) async fn read_result<T: DeserializeOwned>(response: Response) -> Result<T> {
    let kind = response.headers().get(CONTENT_TYPE);
    let has_events = kind.is_some_and(|kind| kind == "application/x-ndjson");
    let body = read_body(response).await?;
    if !has_events {
        return serde_json::from_slice(&body).map_err(|e| Code::Failed.because(e));
    }
    let last = body.trim_ascii().rsplit(|b| *b == b'\n').next();
    match serde_json::from_slice(last.unwrap_or_default()) {
        Ok(Event::Done { result }) => Ok(result),
        Ok(Event::Error { error }) => Err(error.into()),
        _ => Err(describe_break("the result is missing")),
    }
}

async fn read_body(response: Response) -> Result<Bytes> {
    let body = axum::body::to_bytes(response.into_body(), MAX_DOCUMENT);
    body.await.map_err(describe_break)
}

pub(crate) fn describe_break(reason: impl Display) -> Error {
    Code::Unavailable.because(format!("the connection to the sandbox broke: {reason}"))
}

/// Makes up the id of a sandbox, or an idempotency key.
pub(crate) fn generate_id() -> String {
    format!("e2b{}", hex::encode(rand::random::<[u8; 10]>()))
}
