//! The ways in which a response body is cut into events. `events` reads them; `delivery` adds
//! keep-alives and errors between them.

use bytes::{BufMut, Bytes};
use http::{HeaderMap, header};

use crate::api::ModelApi;
use crate::error::Refusal;

/// An AWS frame begins with its length, the length of its headers, and their checksum.
const AWS_PRELUDE_BYTES: usize = 12;
const AWS_CHECKSUM_BYTES: usize = 4;
/// The type of an AWS header whose value is a text.
const AWS_TEXT: u8 = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    ServerSentEvents,
    /// The binary frames of Bedrock.
    AwsEventStream,
    /// One JSON document, or several with a separator.
    Json,
    /// Its type says nothing, as that of vLLM's `/generate`. Its first bytes may tell more.
    Unlabeled,
    /// A compressed body, or none yet.
    Opaque,
}

impl Framing {
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let read = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if read(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return Self::Opaque;
        }
        let kind = read(header::CONTENT_TYPE).and_then(|kind| kind.split(';').next());
        match &*kind.unwrap_or_default().trim().to_ascii_lowercase() {
            "text/event-stream" => Self::ServerSentEvents,
            "application/vnd.amazon.eventstream" => Self::AwsEventStream,
            "application/json" => Self::Json,
            _ => Self::Unlabeled,
        }
    }

    /// Recognises an unlabeled body by its start.
    pub(crate) fn refine(self, body: &[u8]) -> Self {
        match (self, body) {
            (Self::Unlabeled, [b'{', b'"', ..] | [b'[', b'{', ..]) => Self::Json,
            (Self::Unlabeled, _) if body.starts_with(b"data:") => Self::ServerSentEvents,
            _ => self,
        }
    }

    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Self::ServerSentEvents | Self::AwsEventStream)
    }

    /// Returns the length of the first event of `stream`, if it is whole. The first `searched`
    /// bytes are known to hold no whole event.
    pub(crate) fn find_event_end(self, stream: &[u8], searched: usize) -> Option<usize> {
        match self {
            Self::ServerSentEvents => {
                let ends: [&[u8]; 3] = [b"\n\n", b"\r\n\r\n", b"\r\r"];
                let ends_at = |end: &usize| ends.iter().any(|mark| stream[..*end].ends_with(mark));
                let line_ends = (searched + 1..=stream.len()).filter(|end| stream[end - 1] < b' ');
                line_ends.into_iter().find(ends_at)
            }
            Self::AwsEventStream => read_length(stream, 0).filter(|len| *len <= stream.len()),
            Self::Json | Self::Unlabeled | Self::Opaque => None,
        }
    }

    /// Returns bytes that the clients of an API skip, but that reset their timers. `has_events`
    /// says that the client has had an event of the model.
    pub(crate) fn build_keep_alive(self, api: ModelApi, has_events: bool) -> Bytes {
        let text = match (self, api) {
            (Self::Unlabeled | Self::Opaque, _) => "",
            // It joins the first document. A reader of lines may fail on an empty one.
            (Self::Json, _) => " ",
            (Self::AwsEventStream, _) => {
                let headers = [(":message-type", "event"), (":event-type", "keepAlive")];
                return encode_aws_frame(&headers, b"{}");
            }
            (_, ModelApi::AnthropicMessages) => "event: ping\ndata: {\"type\": \"ping\"}\n\n",
            // Codex counts no comments. The OpenAI SDK refuses any event before `response.created`.
            (_, ModelApi::OpenAiResponses) if has_events => {
                "event: keepalive\ndata: {\"type\":\"keepalive\"}\n\n"
            }
            // The clients of SGLang and Google parse a comment as JSON.
            _ => "\n\n",
        };
        Bytes::from_static(text.as_bytes())
    }

    /// Builds the event that ends a stream with an error. `None` if the body is no stream.
    pub(crate) fn build_error(self, api: ModelApi, refusal: &Refusal) -> Option<Bytes> {
        let error = refusal.to_json();
        match (self, api) {
            (Self::Json | Self::Unlabeled | Self::Opaque, _) => None,
            (Self::AwsEventStream, _) => {
                let kind = (":exception-type", "validationException");
                let headers = [(":message-type", "exception"), kind];
                Some(encode_aws_frame(&headers, error.to_string().as_bytes()))
            }
            (_, ModelApi::Gemini | ModelApi::OpenAiChat | ModelApi::Completions) => {
                Some(format!("data: {error}\n\n").into())
            }
            _ => Some(format!("event: error\ndata: {error}\n\n").into()),
        }
    }
}

/// Joins the data lines of a server-sent event. `None` if it is no text.
pub(crate) fn read_event_data(event: &[u8]) -> Option<String> {
    let lines = std::str::from_utf8(event).ok()?.split(['\r', '\n']);
    Some(lines.filter_map(|l| l.strip_prefix("data:")).collect())
}

/// A frame of an AWS event stream. Its client checks the checksums.
pub(crate) struct AwsFrame<'a> {
    headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl<'a> AwsFrame<'a> {
    pub(crate) fn read(frame: &'a [u8]) -> Option<Self> {
        let content = frame.get(AWS_PRELUDE_BYTES..frame.len().checked_sub(AWS_CHECKSUM_BYTES)?)?;
        let (headers, payload) = content.split_at_checked(read_length(frame, 4)?)?;
        Some(Self { headers, payload })
    }

    pub(crate) fn has_type(&self, event_type: &str) -> bool {
        let wanted = encode_aws_header(":event-type", event_type);
        self.headers.windows(wanted.len()).any(|h| h == wanted)
    }
}

fn read_length(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn encode_aws_header(name: &str, value: &str) -> Vec<u8> {
    let (name, value) = (name.as_bytes(), value.as_bytes());
    let value_len = (value.len() as u16).to_be_bytes();
    [&[name.len() as u8], name, &[AWS_TEXT], &value_len, value].concat()
}

pub(crate) fn encode_aws_frame(headers: &[(&str, &str)], payload: &[u8]) -> Bytes {
    let headers = headers.iter().flat_map(|(n, v)| encode_aws_header(n, v));
    let headers: Vec<u8> = headers.collect();
    let mut frame = Vec::new();
    frame.put_u32((AWS_PRELUDE_BYTES + headers.len() + payload.len() + AWS_CHECKSUM_BYTES) as u32);
    frame.put_u32(headers.len() as u32);
    frame.put_u32(crc32fast::hash(&frame));
    frame.extend(headers);
    frame.extend(payload);
    frame.put_u32(crc32fast::hash(&frame));
    frame.into()
}
