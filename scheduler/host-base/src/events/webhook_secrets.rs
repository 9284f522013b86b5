//! The file of `--webhook-secret`, and the signatures that `webhook.rs` makes with it.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::Url;
use ring::hmac;
use tidepool_basics::text_file::read_text_file;

use crate::error::{Context, HostError, Result};

const MAX_SECRETS: usize = 4;

/// The secrets of one URL. It has several while its receiver changes from one to the next.
pub(super) struct Secrets(Vec<hmac::Key>);

impl Secrets {
    /// Reads the lines that name this URL, or else those that name none.
    pub(super) fn read(path: &Path, url: &Url) -> Result<Self> {
        let shown = path.display();
        let text = read_text_file(path).context(format!("reading --webhook-secret {shown}"))?;
        let refuse = |fault: String| {
            HostError::invalid(format!(
                "{shown} {fault}. A line holds whsec_ and then 24 to 64 bytes in base64, and \
                 perhaps a URL; make one with: echo whsec_$(openssl rand -base64 32)"
            ))
        };
        let (mut own, mut common) = (Vec::new(), Vec::new());
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            match parse_line(line) {
                Some((key, None)) => common.push(key),
                Some((key, Some(named))) => own.extend((named == *url).then_some(key)),
                None if line.is_empty() || line.starts_with('#') => {}
                None => return Err(refuse(format!("has an invalid line {number}"))),
            }
        }
        let keys = if own.is_empty() { common } else { own };
        if !(1..=MAX_SECRETS).contains(&keys.len()) {
            let origin = url.origin().ascii_serialization();
            return Err(refuse(format!(
                "needs 1 to {MAX_SECRETS} secrets for {origin}"
            )));
        }
        Ok(Self(keys))
    }

    /// Returns the value of the header `webhook-signature`.
    pub(super) fn sign(&self, content: &str) -> String {
        let sign = |key| {
            format!(
                "v1,{}",
                STANDARD.encode(hmac::sign(key, content.as_bytes()))
            )
        };
        Vec::from_iter(self.0.iter().map(sign)).join(" ")
    }
}

fn parse_line(line: &str) -> Option<(hmac::Key, Option<Url>)> {
    let mut words = line.split_whitespace();
    let key = STANDARD
        .decode(words.next()?.strip_prefix("whsec_")?)
        .ok()?;
    let url = words.next().map(Url::parse).transpose().ok()?;
    let is_valid = (24..=64).contains(&key.len()) && words.next().is_none();
    is_valid.then(|| (hmac::Key::new(hmac::HMAC_SHA256, &key), url))
}
