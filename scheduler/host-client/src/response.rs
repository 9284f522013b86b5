//! Reads responses: JSON documents, lines of events, and refusals. Each has a limit.

use std::io;
use std::marker::PhantomData;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::{ApiError, Event, Progress};
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use crate::error::{ClientError, Result};

/// The most bytes of a JSON document.
pub const MAX_DOCUMENT: usize = 64 << 20;
/// The most bytes of a list of all sandboxes, images or annotations.
const MAX_LIST: usize = 1 << 30;
/// The most bytes of a line of events.
const MAX_LINE: usize = 16 << 20;
const MAX_REFUSAL: usize = 1 << 20;
/// How much of an unexpected response an error quotes.
const QUOTED_BYTES: usize = 200;

/// The bytes of a file or an archive, as they arrive. An error means that some are missing.
pub type Download = BoxStream<'static, io::Result<Bytes>>;

pub(crate) type OnProgress<'a> = &'a mut (dyn FnMut(Progress) + Send);

/// The lines of a response, each a `T` in JSON.
pub struct Events<T> {
    lines: FramedRead<StreamReader<Download, Bytes>, LinesCodec>,
    item: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Events<T> {
    pub(crate) fn new(bytes: Download) -> Self {
        let codec = LinesCodec::new_with_max_length(MAX_LINE);
        Self {
            lines: FramedRead::new(StreamReader::new(bytes), codec),
            item: PhantomData,
        }
    }

    /// Returns the next event. Dropping the future loses none.
    ///
    /// # Errors
    /// [`ClientError::Lost`] at the end of the response: every stream has a last event at which its
    /// reader stops, or has no end.
    pub async fn next_event(&mut self) -> Result<T> {
        loop {
            if let Some(event) = self.next_line().await? {
                return Ok(event);
            }
        }
    }

    /// As [`Self::next_event`], but returns `None` for an empty line, which is a keep-alive.
    pub async fn next_line(&mut self) -> Result<Option<T>> {
        let line = match self.lines.next().await {
            Some(Ok(line)) if line.trim_ascii().is_empty() => return Ok(None),
            Some(Ok(line)) => line,
            Some(Err(LinesCodecError::Io(e))) => return Err(ClientError::Lost(e.to_string())),
            Some(Err(LinesCodecError::MaxLineLengthExceeded)) => {
                return Err(describe_excess("a line", MAX_LINE));
            }
            None => return Err(ClientError::Lost("it closed before the result".into())),
        };
        serde_json::from_str(&line).map(Some).map_err(|e| {
            if e.is_eof() {
                return ClientError::Lost("it closed in the middle of an answer".into());
            }
            describe_malformed(line.as_bytes(), &e)
        })
    }
}

/// Returns the first `max` bytes of a download, or all if it is shorter.
pub async fn read_start(mut download: Download, max: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while bytes.len() < max
        && let Some(piece) = download.next().await
    {
        bytes.extend_from_slice(&piece.map_err(|e| ClientError::Lost(e.to_string()))?);
    }
    bytes.truncate(max);
    Ok(bytes)
}

pub(crate) fn stream_bytes(response: Response<Incoming>) -> Download {
    let bytes = response.into_body().into_data_stream();
    bytes.map_err(io::Error::other).boxed()
}

/// Follows the events of a long request to its result.
pub(crate) async fn read_result<T: DeserializeOwned>(
    response: Response<Incoming>,
    on_progress: OnProgress<'_>,
) -> Result<T> {
    let mut events = Events::new(stream_bytes(response));
    loop {
        match events.next_event().await? {
            Event::Progress(progress) => on_progress(progress),
            Event::Done { result } => return Ok(result),
            Event::Error { error } => return Err(error.into()),
        }
    }
}

pub(crate) async fn read_document<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T> {
    let text = read_body(response, MAX_DOCUMENT).await?;
    serde_json::from_slice(&text).map_err(|e| describe_malformed(&text, &e))
}

pub(crate) async fn read_list<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T> {
    let text = read_body(response, MAX_LIST).await?;
    serde_json::from_slice(&text).map_err(|e| describe_malformed(&text, &e))
}

pub(crate) async fn read_text(response: Response<Incoming>) -> Result<String> {
    let text = read_body(response, MAX_DOCUMENT).await?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Turns a status other than success or a protocol upgrade into its error.
pub(crate) async fn check_status(response: Response<Incoming>) -> Result<Response<Incoming>> {
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let text = read_body(response, MAX_REFUSAL).await?;
    Err(parse_refusal(status.as_u16(), &text))
}

fn parse_refusal(code: u16, text: &[u8]) -> ClientError {
    #[derive(Deserialize)]
    struct Refusal {
        #[serde(flatten)]
        error: ApiError,
        errno: Option<i32>,
    }
    match serde_json::from_slice(text) {
        Ok(Refusal { error, errno }) => ClientError::Api { error, errno },
        Err(_) => ClientError::Status {
            code,
            text: quote_start(text),
        },
    }
}

async fn read_body(response: Response<Incoming>, max: usize) -> Result<Vec<u8>> {
    let (mut pieces, mut body) = (stream_bytes(response), Vec::new());
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|e| ClientError::Lost(e.to_string()))?;
        if body.len() + piece.len() > max {
            return Err(describe_excess("it", max));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}

fn describe_excess(subject: &str, max: usize) -> ClientError {
    ClientError::Unexpected {
        reason: format!("{subject} has more than {max} bytes"),
        start: None,
    }
}

fn describe_malformed(text: &[u8], e: &serde_json::Error) -> ClientError {
    ClientError::Unexpected {
        reason: e.to_string(),
        start: Some(quote_start(text)),
    }
}

fn quote_start(text: &[u8]) -> String {
    let start = text.get(..QUOTED_BYTES).unwrap_or(text);
    String::from_utf8_lossy(start).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tidepool_proto::ErrorKind;

    use super::*;

    /// Returns the events of a response that arrives in pieces of `size`, and the error at its end.
    fn read_all(text: &'static str, size: usize) -> (Vec<String>, ClientError) {
        let pieces = text.as_bytes().chunks(size).map(|p| Ok(Bytes::from(p)));
        let mut events = Events::new(futures::stream::iter(pieces).boxed());
        let mut seen = Vec::new();
        loop {
            match events.next_event().now_or_never().unwrap() {
                Ok(event) => seen.push(event),
                Err(e) => return (seen, e),
            }
        }
    }

    #[test]
    fn lines_split_over_several_pieces_are_joined() {
        let text = "\"one\"\n\n\"twö\"\r\n\"three\"";
        for size in 1..text.len() {
            let (seen, end) = read_all(text, size);
            assert_eq!(seen, ["one", "twö", "three"]);
            assert!(matches!(end, ClientError::Lost(_)), "{end}");
        }
    }

    #[test]
    fn half_a_line_is_a_lost_connection_and_a_wrong_one_is_unexpected() {
        assert!(matches!(read_all("\"on", 9).1, ClientError::Lost(_)));
        let (_, wrong) = read_all("<html>\n", 9);
        assert!(matches!(wrong, ClientError::Unexpected { .. }), "{wrong}");
    }

    #[test]
    fn refusal_has_the_kind_of_its_body_or_else_of_its_status() {
        let full = parse_refusal(500, br#"{"kind":"denied","message":"m","errno":13}"#);
        assert_eq!(full.kind(), ErrorKind::Denied);
        assert!(matches!(
            full,
            ClientError::Api {
                errno: Some(13),
                ..
            }
        ));
        assert_eq!(parse_refusal(404, b"").kind(), ErrorKind::NotFound);
        assert_eq!(parse_refusal(503, b"busy").kind(), ErrorKind::Unavailable);
        assert_eq!(parse_refusal(418, b"tea").kind(), ErrorKind::Failed);
    }
}
