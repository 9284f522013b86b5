//! Requests and responses as the ledger sees them: reads or writes, fingerprints, stored forms.

use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request};
use memchr::memmem;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::Value;

use crate::target::Destination;

/// A header with one of these in its name differs between two runs of the same write.
const VOLATILE: [&str; 27] = [
    "authorization",
    "cookie",
    "token",
    "api-key",
    "signature",
    "nonce",
    "date",
    "timestamp",
    "idempotency",
    "trace",
    "baggage",
    "x-b3-",
    "request-id",
    "correlation-id",
    "invocation-id",
    "retry",
    "x-stainless-",
    "amz-sdk-",
    "telemetry",
    "npm-session",
    "user-agent",
    "connection",
    "keep-alive",
    "content-length",
    "content-type",
    "transfer-encoding",
    "expect",
];
pub(crate) const OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];
/// Parsing a longer body would take too much memory.
const MAX_JSON_BYTES: usize = 1 << 20;

/// Returns whether a request is a read by its method.
pub(crate) fn is_safe(head: &request::Parts) -> bool {
    matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS) && !has_override(head)
}

fn has_override(head: &request::Parts) -> bool {
    OVERRIDES
        .iter()
        .any(|name| head.headers.contains_key(*name))
}

/// Returns whether a request is a POST whose path no server can take for another.
pub(crate) fn is_plain_post(head: &request::Parts) -> bool {
    let path = head.uri.path().to_ascii_lowercase();
    let is_odd = ["..", "%2e", "%23", ";", "\\"]
        .iter()
        .any(|odd| path.contains(odd));
    head.method == Method::POST && !has_override(head) && !is_odd
}

/// Recognises the POSTs of common protocols that change nothing. Doubt means write.
pub(crate) fn is_known_read(head: &request::Parts, body: &[u8]) -> bool {
    let path = head.uri.path().trim_end_matches('/');
    let json = || parse_json(body).unwrap_or_default();
    match path.rsplit('/').next().unwrap_or_default() {
        "git-upload-pack" => read_content_type(head) == "application/x-git-upload-pack-request",
        // Git probes its credentials before a large push.
        "git-receive-pack" => body == b"0000",
        "batch" => path.ends_with("/lfs/objects/batch") && json()["operation"] == "download",
        "graphql" => {
            let is_query = |text: &str| text.contains('{') && !text.contains("mutation");
            head.uri.query().is_none() && json()["query"].as_str().is_some_and(is_query)
        }
        _ => path.contains("/-/npm/v1/security/"),
    }
}

fn parse_json(body: &[u8]) -> Option<Value> {
    (body.len() <= MAX_JSON_BYTES).then(|| serde_json::from_slice(body).ok())?
}

fn read_content_type(head: &request::Parts) -> &str {
    let value = head.headers.get(header::CONTENT_TYPE);
    value.and_then(|v| v.to_str().ok()).unwrap_or_default()
}

/// Returns a hash that is equal for a write and its repetition. Secrets are not in the request yet.
pub(crate) fn compute_fingerprint(to: &Destination, head: &request::Parts, body: &[u8]) -> String {
    let mut hash = blake3::Hasher::new();
    let mut add = |part: &[u8]| {
        hash.update(&(part.len() as u64).to_le_bytes()).update(part);
    };
    add(format!("{} {to} {}", head.method, head.uri).as_bytes());
    let mut headers = Vec::from_iter(head.headers.iter().map(|(n, v)| (n.as_str(), v.as_bytes())));
    headers.retain(|(name, _)| !is_volatile(name));
    headers.sort_unstable();
    for (name, value) in headers {
        add(name.as_bytes());
        add(value);
    }
    let kind = read_content_type(head);
    let (kind, rest) = kind.split_once("boundary=").unwrap_or((kind, ""));
    let boundary = rest.split(';').next().unwrap_or_default().trim_matches('"');
    add(kind.as_bytes());
    if !boundary.is_empty() {
        let (delimiter, mut from) = (format!("--{boundary}"), 0);
        for at in memmem::find_iter(body, &delimiter) {
            add(&body[from..at]);
            from = at + delimiter.len();
        }
        add(&body[from..]);
    } else if let Some(mut json) = parse_json(body).filter(|_| kind.contains("json")) {
        json.sort_all_objects();
        add(json.to_string().as_bytes());
        // Parsing rounds long numbers, so their digits count too.
        let mut numbers = Vec::from_iter(
            body.split(|b| !b.is_ascii_digit())
                .filter(|n| !n.is_empty()),
        );
        numbers.sort_unstable();
        numbers.into_iter().for_each(add);
    } else {
        add(body);
    }
    hash.finalize().to_hex()[..32].to_owned()
}

/// A word counts only at the start of a part: `x-update-mode` is no date.
fn is_volatile(name: &str) -> bool {
    let starts_part = |(at, _): (usize, &str)| at == 0 || name[..at].ends_with('-');
    VOLATILE
        .iter()
        .any(|word| name.match_indices(word).any(starts_part))
}

/// The headers and the body of a message in the store.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredMessage {
    headers: Vec<(String, ByteBuf)>,
    #[serde(with = "serde_bytes")]
    pub(crate) body: Vec<u8>,
}

impl StoredMessage {
    pub(crate) fn new(headers: &HeaderMap, body: &[u8]) -> Self {
        let headers = headers
            .iter()
            .map(|(n, v)| (n.to_string(), ByteBuf::from(v.as_bytes())));
        Self {
            headers: headers.collect(),
            body: body.to_vec(),
        }
    }

    pub(crate) fn list_headers(&self) -> HeaderMap {
        let parse = |(name, value): &(String, ByteBuf)| {
            Some((
                name.parse::<HeaderName>().ok()?,
                HeaderValue::from_bytes(value).ok()?,
            ))
        };
        self.headers.iter().filter_map(parse).collect()
    }
}

/// The attachment of an entry, encoded by postcard. A change of a form needs a new variant.
#[derive(Serialize, Deserialize)]
pub(crate) enum Attachment {
    Response(StoredMessage),
    Request {
        to: Destination,
        is_tls: bool,
        target: String,
        message: StoredMessage,
    },
}

impl Attachment {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("all lengths are known")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_post(path: &str, (name, value): (&str, &str)) -> request::Parts {
        http::Request::post(path)
            .header(name, value)
            .body(())
            .unwrap()
            .into_parts()
            .0
    }

    #[test]
    fn fingerprint_ignores_only_the_form_of_a_write() {
        let to = Destination {
            name: None,
            address: "192.0.2.7:80".parse().unwrap(),
        };
        let of = |header, body: &str| {
            compute_fingerprint(&to, &build_post("/", header), body.as_bytes())
        };
        let json = ("content-type", "application/json");
        assert_eq!(
            of(json, r#"{"a":1,"b":2}"#),
            of(json, r#"{"b": 2, "a": 1}"#)
        );
        assert_ne!(of(json, r#"{"a":1,"b":2}"#), of(json, r#"{"a":2,"b":1}"#));
        assert_ne!(
            of(json, "100000000000000000000001"),
            of(json, "100000000000000000000002")
        );
        assert_eq!(
            of(("idempotency-key", "1"), ""),
            of(("x-amz-date", "2"), "")
        );
        assert_ne!(
            of(("x-update-mode", "1"), ""),
            of(("x-update-mode", "2"), "")
        );
        let first = of(
            ("content-type", "multipart/mixed; boundary=a"),
            "--a\r\n1\r\n--a--",
        );
        assert_eq!(
            first,
            of(
                ("content-type", "multipart/mixed; boundary=\"bb\""),
                "--bb\r\n1\r\n--bb--"
            )
        );
    }

    #[test]
    fn doubtful_post_is_a_write() {
        for (path, body, is_read) in [
            ("/graphql", r#"{"query":"{ viewer }"}"#, true),
            ("/graphql", r#"{"query":"\u006dutation { pay }"}"#, false),
            ("/graphql", r#"{"id":"persisted"}"#, false),
            ("/r.git/git-receive-pack", "0000", true),
            ("/r.git/git-receive-pack", "00a0", false),
            ("/-/npm/v1/security/%2E%2E/pay", "", false),
        ] {
            let head = build_post(path, ("accept", "*/*"));
            assert_eq!(
                is_plain_post(&head) && is_known_read(&head, body.as_bytes()),
                is_read,
                "{path} {body}"
            );
        }
    }
}
