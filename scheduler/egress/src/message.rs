//! Requests and responses as the ledger sees them: reads or writes, and stored forms.

use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::Value;

use crate::graphql::is_graphql_query;
use crate::target::Destination;

pub(crate) const OVERRIDES: [&str; 3] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
];
/// The most bytes of a kept response or a deferred request.
pub(crate) const MAX_KEPT_BYTES: usize = 1_000_000;
/// Parsing a longer body would take too much memory.
pub(crate) const MAX_PARSED_BYTES: usize = 1 << 20;

/// Returns whether a request is a read by its method.
pub(crate) fn is_safe(head: &request::Parts) -> bool {
    matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS) && !has_override(head)
}

fn has_override(head: &request::Parts) -> bool {
    OVERRIDES
        .iter()
        .any(|name| head.headers.contains_key(*name))
}

/// Returns whether no server can take a request's method or path for another.
pub(crate) fn is_plain(head: &request::Parts) -> bool {
    let path = head.uri.path().to_ascii_lowercase();
    let is_odd = ["..", "%2e", "%23", ";", "\\"]
        .iter()
        .any(|odd| path.contains(odd));
    !has_override(head) && !is_odd
}

pub(crate) fn is_plain_post(head: &request::Parts) -> bool {
    head.method == Method::POST && is_plain(head)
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
        _ if path.contains("/-/npm/v1/security/") => true,
        _ => {
            let is_bare = read_content_type(head).starts_with("application/graphql");
            body.len() <= MAX_PARSED_BYTES && is_graphql_query(&head.uri, is_bare, body)
        }
    }
}

pub(crate) fn parse_json(body: &[u8]) -> Option<Value> {
    (body.len() <= MAX_PARSED_BYTES).then(|| serde_json::from_slice(body).ok())?
}

pub(crate) fn read_content_type(head: &request::Parts) -> &str {
    let value = head.headers.get(header::CONTENT_TYPE);
    value.and_then(|v| v.to_str().ok()).unwrap_or_default()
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
        postcard::to_vec(self).expect("all lengths are known")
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
    fn doubtful_post_is_a_write() {
        for (path, body, is_read) in [
            ("/graphql", r#"{"query":"{ viewer }"}"#, true),
            ("/graphql", r#"{"query":"\u006dutation { pay }"}"#, false),
            ("/graphql", r#"{"id":"persisted"}"#, false),
            (
                "/graphql",
                r#"{"query":"{__schema{mutationType{name}}}"}"#,
                true,
            ),
            (
                "/graphql",
                r#"{"query":"{find(text:\"} mutation {\")}"}"#,
                true,
            ),
            (
                "/graphql",
                r##"{"query":"# mutation\nquery A{...F} fragment F on Q{a}"}"##,
                true,
            ),
            ("/graphql", r#"{"query":"query A{a} mutation B{b}"}"#, false),
            ("/graphql", r#"{"query":"subscription{a}"}"#, false),
            ("/graphql", r#"{"query":"{a"}"#, false),
            ("/graphql", r#"[{"query":"{a}"},{"query":"{b}"}]"#, true),
            (
                "/graphql",
                r#"[{"query":"{a}"},{"query":"mutation{b}"}]"#,
                false,
            ),
            ("/graphql", "[]", false),
            ("/api/graphql.json", r#"{"query":"{a}"}"#, true),
            ("/graphql/v2?op=A", r#"{"query":"{a}"}"#, true),
            (
                "/graphql?%71uery=mutation%7Bb%7D",
                r#"{"query":"{a}"}"#,
                false,
            ),
            ("/graphql?doc_id=7", r#"{"query":"{a}"}"#, false),
            ("/graphql/saved", r#"{"query":"{a}"}"#, false),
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
