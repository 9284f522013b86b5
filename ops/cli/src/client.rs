//! HTTP client of the host daemon's API, with one connection per request and size limits on
//! answers. `main` creates one `Client` and passes it to the command.
//!
//! It repeats only requests with an idempotency key: repeating others may be unsafe.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use http_body_util::{BodyExt, Empty, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::{ApiError, Event};
use tidepool_proto::error::ErrorKind;

use crate::endpoints::{Connection, Endpoints};
use crate::failure::Failure;
use crate::lines::{LineError, Lines, MAX_LINE};
use crate::progress::ProgressLine;
use crate::ui::Ui;

/// The maximum size of a JSON document from the daemon.
const MAX_DOCUMENT: usize = 64 << 20;
/// How often a request with a key is sent again if its daemon is lost, and how soon.
pub(crate) const MAX_REPEATS: u32 = 20;
pub(crate) const REPEAT_PAUSE: Duration = Duration::from_millis(100);
/// The maximum size of an error response.
const MAX_ERROR_BODY: usize = 1 << 20;
/// How much of an unparsable line an error message quotes.
const QUOTED_LINE_BYTES: usize = 200;

type Body = UnsyncBoxBody<Bytes, io::Error>;
type Headers = &'static [(&'static str, &'static str)];

const JSON: Headers = &[("content-type", "application/json")];
const RAW_BYTES: Headers = &[("content-type", "application/octet-stream")];
const UPGRADE: Headers = &[("connection", "upgrade"), ("upgrade", "tcp")];

#[derive(Debug, Clone)]
pub(crate) struct Client {
    endpoints: Endpoints,
    ui: Ui,
}

impl Client {
    pub(crate) fn new(endpoints: Endpoints, ui: Ui) -> Self {
        Self { endpoints, ui }
    }

    /// Returns whether another daemon can take over a request.
    pub(crate) fn has_others(&self) -> bool {
        self.endpoints.has_others()
    }

    /// Fetches a JSON document.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let response = self.send(Method::GET, path, &[], empty()).await?;
        read_document(response).await
    }

    /// Posts `body`, if any, and reads a JSON document.
    pub(crate) async fn post<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&B>,
    ) -> Result<T, Failure> {
        let (headers, body) = build_json_body(body)?;
        let response = self.send(Method::POST, path, headers, body).await?;
        read_document(response).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Failure> {
        let response = self.send(Method::DELETE, path, &[], empty()).await?;
        read_document::<serde_json::Value>(response).await.map(drop)
    }

    /// Posts `body`, if any, shows the progress events and returns the result.
    pub(crate) async fn post_with_progress<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&B>,
    ) -> Result<T, Failure> {
        let mut lines = self.post_lines(path, body).await?;
        let mut progress = ProgressLine::new(self.ui);
        loop {
            let line = match lines.next().await {
                Ok(Some(line)) => line,
                Ok(None) => {
                    return Err(connection_lost(
                        "it closed before the result",
                        progress.stage(),
                    ));
                }
                Err(LineError::Lost(why)) => return Err(connection_lost(&why, progress.stage())),
                Err(LineError::TooLong) => return Err(line_too_long()),
            };
            match parse_line::<Event<T>>(&line)? {
                Event::Progress(p) => progress.show(&p),
                Event::Done { result } => return Ok(result),
                Event::Error { error } => return Err(error.into()),
            }
        }
    }

    /// Like [`Self::post_with_progress`], for a request with an idempotency key. If its daemon is
    /// lost, another one is asked.
    pub(crate) async fn post_keyed<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<T, Failure> {
        let mut tries = if self.has_others() { MAX_REPEATS } else { 0 };
        loop {
            match self.post_with_progress(path, Some(body)).await {
                Err(f) if f.outcome_unknown && tries > 0 => {
                    tries -= 1;
                    self.ui.note(&format!("{}; asking another host", f.message));
                    tokio::time::sleep(REPEAT_PAUSE).await;
                }
                done => return done,
            }
        }
    }

    /// Posts `body`, if any, and returns the response as a stream of lines.
    pub(crate) async fn post_lines<B: Serialize>(
        &self,
        path: &str,
        body: Option<&B>,
    ) -> Result<Lines, Failure> {
        let (headers, body) = build_json_body(body)?;
        let response = self.send(Method::POST, path, headers, body).await?;
        Ok(Lines::new(response.into_body()))
    }

    /// Posts a stream of raw bytes.
    pub(crate) async fn post_stream(
        &self,
        path: &str,
        stream: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<(), Failure> {
        let frames = futures::StreamExt::map(stream, |bytes| Ok(Frame::data(bytes)));
        let body = BodyExt::boxed_unsync(StreamBody::new(frames));
        let response = self.send(Method::POST, path, RAW_BYTES, body).await?;
        read_document::<serde_json::Value>(response).await.map(drop)
    }

    /// Puts a stream of raw bytes, and reads a JSON document.
    pub(crate) async fn put_stream<T: DeserializeOwned>(
        &self,
        path: &str,
        stream: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<T, Failure> {
        let frames = futures::TryStreamExt::map_ok(stream, Frame::data);
        let body = BodyExt::boxed_unsync(StreamBody::new(frames));
        read_document(self.send(Method::PUT, path, RAW_BYTES, body).await?).await
    }

    /// Fetches a stream of raw bytes.
    pub(crate) async fn get_stream(&self, path: &str) -> Result<Incoming, Failure> {
        Ok(self
            .send(Method::GET, path, &[], empty())
            .await?
            .into_body())
    }

    /// Opens a TCP stream through the daemon.
    pub(crate) async fn open_tunnel(&self, path: &str) -> Result<impl Connection + use<>, Failure> {
        let response = self.send(Method::GET, path, UPGRADE, empty()).await?;
        let upgraded = hyper::upgrade::on(response).await;
        upgraded
            .map(TokioIo::new)
            .map_err(|e| connection_broken(&e))
    }

    /// Sends a request. An HTTP status other than success or a protocol upgrade becomes a failure.
    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: Headers,
        body: Body,
    ) -> Result<Response<Incoming>, Failure> {
        let started = Instant::now();
        let request_line = format!("{method} {path}");
        let stream = self.endpoints.connect().await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|e| connection_broken(&e))?;
        // This task ends with the response. Connection errors surface through the response.
        tokio::spawn(async move {
            let _ = connection.with_upgrades().await;
        });
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "tidepool");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(body)
            .map_err(|e| Failure::usage(format!("cannot build a request for {path:?}: {e}")))?;
        let response = sender
            .send_request(request)
            .await
            .map_err(|e| connection_broken(&e))?;
        let status = response.status();
        self.ui.detail(&format!(
            "{request_line}: {} after {}",
            status.as_u16(),
            crate::human::micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX)),
        ));
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        let code = status.as_u16();
        let text = read_body(response.into_body(), MAX_ERROR_BODY).await?;
        Err(match serde_json::from_slice::<ApiError>(&text) {
            Ok(error) => error.into(),
            Err(_) => failure_of_status(code, &text),
        })
    }
}

/// Builds an API path from segments and percent-encodes each.
pub(crate) fn path(segments: &[&str]) -> String {
    let mut out = String::from("/v1");
    for segment in segments {
        out.push('/');
        percent_encode(segment, &mut out);
    }
    out
}

/// Adds query parameters to a path and percent-encodes their values.
pub(crate) fn query(mut path: String, pairs: &[(&str, String)]) -> String {
    for (i, (name, value)) in pairs.iter().enumerate() {
        path.push(if i == 0 { '?' } else { '&' });
        path += name;
        path.push('=');
        percent_encode(value, &mut path);
    }
    path
}

/// Encodes all characters but `@` and the unreserved ones of RFC 3986. Dots are encoded only in a
/// segment of nothing but dots, which servers would resolve as a relative path.
fn percent_encode(text: &str, out: &mut String) {
    let dots = text.bytes().all(|b| b == b'.');
    for b in text.bytes() {
        if b.is_ascii_alphanumeric() || b"-_~@".contains(&b) || (b == b'.' && !dots) {
            out.push(char::from(b));
        } else {
            *out += &format!("%{b:02X}");
        }
    }
}

/// Parses one line of JSON.
pub(crate) fn parse_line<T: DeserializeOwned>(line: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(line).map_err(|e| {
        let start = line.get(..QUOTED_LINE_BYTES).unwrap_or(line);
        let shown: String = String::from_utf8_lossy(start).into_owned();
        unexpected_answer(&e.to_string())
            .hint(format!("the answer was: {}", crate::human::escape(&shown)))
    })
}

pub(crate) fn line_too_long() -> Failure {
    unexpected_answer(&format!("a line has more than {MAX_LINE} bytes"))
}

fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

fn build_json_body<B: Serialize>(body: Option<&B>) -> Result<(Headers, Body), Failure> {
    let Some(body) = body else {
        return Ok((&[], empty()));
    };
    let text = serde_json::to_vec(body)
        .map_err(|e| Failure::usage(format!("cannot encode the request as JSON: {e}")))?;
    let body = Full::from(text)
        .map_err(|never| match never {})
        .boxed_unsync();
    Ok((JSON, body))
}

async fn read_document<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T, Failure> {
    let text = read_body(response.into_body(), MAX_DOCUMENT).await?;
    parse_line(&text)
}

/// Reads a body of at most `max` bytes.
async fn read_body(body: Incoming, max: usize) -> Result<Bytes, Failure> {
    let mut body = Pin::new(Box::new(body));
    let mut out = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| connection_broken(&e))?;
        if let Some(data) = frame.data_ref() {
            if out.len() + data.len() > max {
                return Err(unexpected_answer(&format!("it has more than {max} bytes")));
            }
            out.extend_from_slice(data);
        }
    }
    Ok(out.freeze())
}

fn connection_broken(e: &hyper::Error) -> Failure {
    // `is_user` means that our own side failed, such as the stream of an upload.
    if let Some(cause) = e.source().filter(|_| e.is_user()) {
        return Failure::failed(format!("cannot read the data to send: {cause}"));
    }
    Failure::unavailable(format!("the connection to the host daemon broke: {e}"))
        .hint("the daemon may have executed the request; check with `tidepool sandbox list`")
        .with_unknown_outcome()
}

fn connection_lost(why: &str, stage: Option<&str>) -> Failure {
    let stage = stage.map_or(String::new(), |s| {
        format!(" while {}", crate::human::escape(s))
    });
    Failure::unavailable(format!(
        "the connection to the host daemon was lost{stage}: {why}"
    ))
    .hint("the daemon may have finished the request; check with `tidepool sandbox list`")
    .with_unknown_outcome()
}

fn unexpected_answer(why: &str) -> Failure {
    Failure::failed(format!("unexpected answer from the host daemon: {why}"))
        .hint("compare `tidepool --version` with `tidepool-host --version`")
}

/// Maps an HTTP status to a failure if the body is no [`ApiError`], as from a proxy or the router.
fn failure_of_status(code: u16, text: &[u8]) -> Failure {
    let kind = match code {
        404 => ErrorKind::NotFound,
        409 => ErrorKind::Conflict,
        403 => ErrorKind::Denied,
        503 => ErrorKind::Unavailable,
        400 | 422 => ErrorKind::Invalid,
        _ => ErrorKind::Failed,
    };
    let shown: String = String::from_utf8_lossy(text).chars().take(300).collect();
    let shown = crate::human::escape(shown.trim());
    let text = if shown.is_empty() {
        String::new()
    } else {
        format!(": {shown}")
    };
    Failure::new(
        kind,
        format!("the host daemon answered with HTTP status {code}{text}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_slashes_or_dots_stays_one_path_segment() {
        assert_eq!(
            path(&["sandboxes", "web", "checkpoints", "@3"]),
            "/v1/sandboxes/web/checkpoints/@3"
        );
        assert_eq!(
            path(&["sandboxes", "../x?y=1#z"]),
            "/v1/sandboxes/..%2Fx%3Fy%3D1%23z"
        );
        assert_eq!(path(&["sandboxes", ".."]), "/v1/sandboxes/%2E%2E");
        assert_eq!(
            query(
                path(&["a"]),
                &[("from", "a b&c".into()), ("to", "@1".into())]
            ),
            "/v1/a?from=a%20b%26c&to=@1"
        );
    }

    #[test]
    fn http_status_without_an_error_body_maps_to_an_exit_code() {
        assert_eq!(failure_of_status(404, b"").exit_code(), 10);
        assert_eq!(failure_of_status(503, b"busy").exit_code(), 12);
        let teapot = failure_of_status(418, b"\x1b[31m");
        assert_eq!(teapot.exit_code(), 1);
        assert!(!teapot.message.contains('\x1b'));
    }
}
