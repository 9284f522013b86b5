//! The answer of a model, as the host's journal keeps it. `delivery` records and replays it.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, response};
use serde::{Deserialize, Serialize};

/// Only these headers are journaled. Others may hold secrets, or are stale in a replay.
const KEPT_HEADERS: [&str; 6] = [
    "content-type",
    "content-encoding",
    "request-id",
    "x-request-id",
    "x-amzn-requestid",
    "x-amzn-bedrock-content-type",
];
/// The longest value of a journaled header, in bytes.
const MAX_VALUE: usize = 1024;

/// A complete answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub head: AnswerHead,
    pub body: Bytes,
}

/// The status of an answer, and the headers that an agent needs to read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerHead {
    status: u16,
    headers: Vec<(String, String)>,
}

impl AnswerHead {
    pub(crate) fn new(head: &response::Parts) -> Self {
        let find = |name: &str| {
            let value = head.headers.get(name)?.to_str().ok()?;
            (value.len() <= MAX_VALUE).then(|| (name.to_owned(), value.to_owned()))
        };
        Self {
            status: head.status.as_u16(),
            headers: KEPT_HEADERS.into_iter().filter_map(find).collect(),
        }
    }

    /// Builds the head of a replay, which is marked as one.
    pub(crate) fn to_replay(&self) -> response::Parts {
        let (mut head, ()) = Response::new(()).into_parts();
        head.status = StatusCode::from_u16(self.status).unwrap_or_default();
        let headers = self.headers.iter();
        head.headers = headers
            .filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)))
            .collect();
        let mark = HeaderValue::from_static("1");
        head.headers.insert("tidepool-replayed", mark);
        head
    }
}
