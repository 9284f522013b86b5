//! Begins a turn for each request for the next step. `steps` calls it for HTTP requests, and
//! `websocket` for messages.

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use serde_json::Value;
use tidepool_basics::tasks;
use tokio::sync::Semaphore;

use crate::abandoned::AbandonedResponses;
use crate::api::count_values;
use crate::delivery::{Delivery, PendingResponse};
use crate::generation::Feed;
use crate::sent_calls::{Call, Holder, SentCalls};
use crate::{EndOfTurn, MAX_BODY, Origin, Peer, ProxyError, TurnKeeper, TurnRequest};

/// JSON values in one request.
const MAX_VALUES: usize = 500_000;
/// The share of the memory budget that a turn takes besides its bodies.
const TURN_BYTES: usize = 128 << 10;
/// Requests of all sandboxes that are parsed at once. JSON takes many times its size in memory.
static PARSERS: Semaphore = Semaphore::const_new(2);

/// The turns of one instance.
pub(crate) struct Turns<K> {
    pub(crate) keeper: K,
    /// A request whose instructions contain one of these texts is not a turn.
    pub(crate) side_tasks: &'static [String],
    pub(crate) holds_answers_whole: bool,
    pub(crate) calls: Arc<SentCalls>,
    pub(crate) holder: Holder,
    pub(crate) abandoned: Arc<AbandonedResponses>,
}

impl<K: TurnKeeper> Turns<K> {
    /// Begins a turn. Also returns the feed of its response if the model has to be asked.
    pub(crate) async fn begin_turn(
        &self,
        request: TurnRequest,
        peer: Option<Peer>,
    ) -> Result<(PendingResponse, Option<Feed>), ProxyError> {
        let (meaning, holder) = (request.meaning, &self.holder);
        let (feed, fresh) = Feed::new(request.api, self.calls.memory.reserve(TURN_BYTES)?);
        let abandoned = self.abandoned.take_over(meaning).await;
        let earlier = (abandoned.is_none()).then(|| self.calls.take_over(meaning, holder));
        let earlier = earlier.flatten();
        let origin = Origin {
            peer,
            has_earlier_call: earlier.is_some(),
        };
        let EndOfTurn { gate, journaled } = self.keeper.begin_boundary(&request, origin).await?;
        let (call, feed) = if let Some(answer) = journaled {
            if let Some(call) = earlier {
                self.calls.give_back(call, holder, &answer.body);
            }
            feed.replay(&answer);
            (Call::of_replay(fresh), None)
        } else if let Some(call) = abandoned.or(earlier) {
            (call, None)
        } else {
            (self.calls.enter(meaning, fresh, holder), Some(feed))
        };
        let (delivery, response) = Delivery::new(call, gate, self.holds_answers_whole);
        let (abandoned, instance_end) = (self.abandoned.clone(), holder.end.clone());
        tasks::spawn(async move {
            if let Some((call, gate)) = delivery.run(&instance_end).await {
                abandoned.keep(meaning, call, gate, instance_end);
            }
        });
        Ok((response, feed))
    }
}

/// Parses a request on a thread for blocking work, and calls `read` there. Returns `None` if the
/// request is no JSON object. It refuses only a request that is too large to parse.
pub(crate) async fn parse_request<T: Send + 'static>(
    body: Bytes,
    encoding: Option<HeaderValue>,
    read: impl FnOnce(&Value) -> T + Send + 'static,
) -> Result<Option<T>, ProxyError> {
    let parser = PARSERS.acquire().await;
    let parse = move || {
        let _parser = parser;
        let Some(json) = decompress(body, encoding.as_ref()) else {
            return Ok(None);
        };
        if json.len() > MAX_BODY {
            return Err(ProxyError::too_large("request"));
        }
        if count_values(&json) > MAX_VALUES {
            let reason =
                format!("the request exceeds the model proxy's limit of {MAX_VALUES} JSON values");
            return Err(ProxyError::refuse(StatusCode::PAYLOAD_TOO_LARGE, reason));
        }
        let request = serde_json::from_slice::<Value>(&json).ok();
        Ok(request.as_ref().filter(|r| r.is_object()).map(read))
    };
    let parsed = tasks::spawn_blocking(parse).await;
    parsed.map_err(ProxyError::broken)?
}

/// Returns at most one byte more than [`MAX_BODY`], or `None` if the body cannot be decoded.
fn decompress(body: Bytes, encoding: Option<&HeaderValue>) -> Option<Bytes> {
    let decoder: Box<dyn Read> = match encoding.map(HeaderValue::as_bytes) {
        None | Some(b"identity") => return Some(body),
        Some(b"gzip") => Box::new(flate2::read::MultiGzDecoder::new(&body[..])),
        Some(b"zstd") => Box::new(zstd::Decoder::new(&body[..]).ok()?),
        Some(_) => return None,
    };
    let mut plain = Vec::new();
    let read = decoder.take(MAX_BODY as u64 + 1).read_to_end(&mut plain);
    read.ok().map(|_| plain.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compressed_request_is_read_within_the_limit() {
        let parse = |plain: &[u8]| {
            let body = zstd::encode_all(plain, 1).unwrap().into();
            parse_request(body, Some(HeaderValue::from_static("zstd")), Value::clone)
        };
        assert_eq!(parse(br#"{"a": 1}"#).await.unwrap().unwrap()["a"], 1);
        assert_eq!(parse(b"half a docu").await.unwrap(), None);
        let error = parse(&vec![b' '; 2 * MAX_BODY]).await.unwrap_err();
        assert!(error.to_string().contains("limit of 32 MiB"), "{error}");
    }
}
