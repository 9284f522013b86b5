//! The answer of a model, as the host's journal keeps it. `delivery` records and replays it.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header, response};
use serde::{Deserialize, Serialize};

use crate::MAX_BODY;

/// Headers with these parts in their names are stale in a replay, or belong to one connection.
const STALE_HEADERS: [&str; 9] = [
    "alt-svc",
    "connection",
    "content-length",
    "keep-alive",
    "ratelimit",
    "retry",
    "tidepool-replayed",
    "trailer",
    "transfer-encoding",
];
/// The bytes of the journaled headers. As JSON, they take at most twice as many in a turn's record.
const MAX_HEAD_BYTES: usize = 8000;
/// The bytes that JSON adds to a header.
const HEADER_FRAME_BYTES: usize = 8;

/// A complete answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub head: AnswerHead,
    pub body: Bytes,
}

impl Answer {
    pub fn check_fits_journal(&self) -> Result<(), String> {
        if self.body.len() <= MAX_BODY {
            return Ok(());
        }
        let mib = MAX_BODY >> 20;
        Err(format!(
            "its answer exceeds the journal's limit of {mib} MiB"
        ))
    }
}

/// The status of an answer, and its headers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerHead {
    status: u16,
    headers: Vec<(String, String)>,
}

impl AnswerHead {
    pub(crate) fn new(head: &response::Parts) -> Self {
        let read = |(name, value): (&HeaderName, &HeaderValue)| {
            let is_stale = STALE_HEADERS
                .iter()
                .any(|part| name.as_str().contains(part));
            let value = value
                .to_str()
                .ok()
                .filter(|_| !is_stale && name != header::DATE)?;
            Some((name.to_string(), value.to_owned()))
        };
        let mut headers = Vec::from_iter(head.headers.iter().filter_map(read));
        // No client could read the body without the first of them.
        headers.sort_by_key(|(name, _)| !matches!(&**name, "content-type" | "content-encoding"));
        let mut left = MAX_HEAD_BYTES;
        headers.retain(|(name, value)| {
            let rest = left.checked_sub(name.len() + value.len() + HEADER_FRAME_BYTES);
            rest.inspect(|rest| left = *rest).is_some()
        });
        let status = head.status.as_u16();
        Self { status, headers }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_has_cookies_and_own_headers_within_the_limit() {
        let mut response = Response::builder().header("x-huge", "x".repeat(MAX_HEAD_BYTES));
        for name in [
            "set-cookie",
            "set-cookie",
            "x-sample",
            "date",
            "x-ratelimit-limit",
        ] {
            response = response.header(name, "1");
        }
        let replay = AnswerHead::new(&response.body(()).unwrap().into_parts().0).to_replay();
        let names = Vec::from_iter(replay.headers.iter().map(|(name, _)| name.as_str()));
        assert_eq!(
            names,
            ["set-cookie", "set-cookie", "x-sample", "tidepool-replayed"]
        );
    }
}
