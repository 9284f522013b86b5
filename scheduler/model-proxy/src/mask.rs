//! Hides a key in responses, for `keys` and for the secrets of the egress proxy.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderValue, Response};
use http_body_util::{BodyExt, StreamBody};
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
    pub(crate) fn mask(&self, bytes: &mut [u8]) {
        let (key, mut at) = (&*self.0, 0);
        while let Some(skipped) = memchr::memchr(key[0], &bytes[at..]) {
            at += skipped;
            if bytes[at..].starts_with(key) {
                bytes[at..at + key.len()].fill(b'*');
            }
            at += 1;
        }
    }

    /// Masks the key in the headers and the body of a response.
    pub fn mask_response(&self, mut response: Response<Body>) -> Response<Body> {
        for value in response.headers_mut().values_mut() {
            let mut bytes = value.as_bytes().to_vec();
            self.mask(&mut bytes);
            *value = HeaderValue::from_bytes(&bytes).expect("stars are valid in a header");
        }
        response.map(|body| self.clone().mask_body(body))
    }

    pub(crate) fn mask_body(self, body: Body) -> Body {
        let mut held = Vec::new();
        let end = futures::stream::iter([None]);
        let parts = body.into_data_stream().map(Some).chain(end);
        let frames = parts.map(move |part| {
            let Some(part) = part else {
                return Ok(Frame::data(std::mem::take(&mut held).into()));
            };
            held.extend_from_slice(&part?);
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
