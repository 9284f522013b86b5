//! Hides a key in responses, for `keys` and for the secrets of the egress proxy.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Frame;

use crate::Body;

/// A key that no sandbox may see.
#[derive(Clone)]
pub struct Mask(Arc<[u8]>);

impl Mask {
    /// Returns `None` for a shorter key than `min_bytes`, which ordinary text would match.
    pub fn new(key: &[u8], min_bytes: usize) -> Option<Self> {
        (key.len() >= min_bytes.max(1)).then(|| Self(key.into()))
    }

    /// Overwrites the key with stars, so that lengths stay right.
    pub fn mask(&self, bytes: &mut [u8]) {
        let (key, mut at) = (&*self.0, 0);
        while let Some(skipped) = memchr::memchr(key[0], &bytes[at..]) {
            at += skipped;
            if bytes[at..].starts_with(key) {
                bytes[at..at + key.len()].fill(b'*');
            }
            at += 1;
        }
    }

    fn mask_headers(&self, headers: &mut HeaderMap) {
        for value in headers.values_mut() {
            let mut bytes = value.as_bytes().to_vec();
            self.mask(&mut bytes);
            *value = HeaderValue::from_bytes(&bytes).expect("stars are valid in a header");
        }
    }

    /// Masks the key in the headers, the body and the trailers of a response.
    pub fn mask_response(&self, mut response: Response<Body>) -> Response<Body> {
        self.mask_headers(response.headers_mut());
        response.map(|body| self.clone().mask_body(body))
    }

    pub(crate) fn mask_body(self, body: Body) -> Body {
        let (mut held, mut trailers, mut has_ended) = (Vec::new(), None, false);
        // After the body come the held bytes, and then the trailers.
        let ends = futures::stream::iter([None, None]);
        let parts = BodyStream::new(body).map(Some).chain(ends);
        let frames = parts.map(move |part| {
            let Some(part) = part else {
                let is_last = std::mem::replace(&mut has_ended, true);
                let last = trailers.take_if(|_| is_last).map(Frame::trailers);
                return Ok(last.unwrap_or_else(|| Frame::data(std::mem::take(&mut held).into())));
            };
            match part?.into_data() {
                Ok(data) => held.extend_from_slice(&data),
                Err(frame) => {
                    let fields = trailers.insert(frame.into_trailers().unwrap_or_default());
                    self.mask_headers(fields);
                }
            }
            self.mask(&mut held);
            // The end of this part may be the start of the key.
            let mut starts = held.len().saturating_sub(self.0.len() - 1)..held.len();
            let start = starts.find(|at| self.0.starts_with(&held[*at..]));
            let rest = held.split_off(start.unwrap_or(held.len()));
            Ok(Frame::data(Bytes::from(std::mem::replace(&mut held, rest))))
        });
        StreamBody::new(frames).boxed_unsync()
    }
}
