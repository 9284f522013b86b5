//! The parts of a request that may name its session. `api` adds them to the fingerprint, so
//! that no request gets the answer of another session.

use http::{HeaderName, HeaderValue, header, request};
use serde_json::Value;

/// The fields of a body that label its request, and change nothing in the answer.
pub(crate) const LABEL_FIELDS: [&str; 3] = ["metadata", "client_metadata", "prompt_cache_key"];
/// Labels with these parts in their names change when a client repeats its request.
const VARYING_LABELS: [&str; 6] = ["attempt", "request", "retr", "time", "trace", "turn"];
/// The headers that a client changes when it repeats a request. A `*` stands for any ending.
const VARYING_HEADERS: [&str; 33] = [
    // The connection, and the form of the bodies.
    "accept-encoding",
    "connection",
    "content-encoding",
    "content-length",
    "expect",
    "keep-alive",
    "sec-websocket-*",
    "te",
    "transfer-encoding",
    // The number and the time of an attempt.
    "amz-sdk-*",
    "date",
    "idempotency-key",
    "x-amz-content-sha256",
    "x-amz-date",
    "x-client-request-id",
    "x-codex-turn-*",
    "x-ms-client-request-id",
    "x-request-id",
    "x-server-timeout",
    "x-stainless-*",
    // Traces.
    "b3",
    "baggage",
    "sentry-trace",
    "traceparent",
    "tracestate",
    "uber-trace-id",
    "x-amzn-trace-id",
    "x-b3-*",
    "x-cloud-trace-context",
    "x-datadog-*",
    "x-litellm-call-id",
    "x-litellm-trace-id",
    "x-ot-span-context",
];

/// Lists the query, and all headers that do not vary. The order of different headers means nothing.
pub(crate) fn list_session_marks(head: &request::Parts) -> Vec<String> {
    let mut headers = Vec::from_iter(head.headers.iter().filter(|(name, _)| !is_varying(name)));
    headers.sort_by_key(|(name, _)| name.as_str());
    let query = head.uri.query().unwrap_or_default().to_owned();
    let marks = headers.into_iter().map(describe_header);
    Vec::from_iter([query].into_iter().chain(marks))
}

/// Lists the labels of a body that do not vary.
pub(crate) fn list_labels(body: &Value) -> Value {
    let list = |field: &str| match &body[field] {
        Value::Null => Vec::new(),
        Value::Object(labels) => {
            let is_steady = |name: &str| !VARYING_LABELS.iter().any(|part| name.contains(part));
            let steady = labels.iter().filter(|(name, _)| is_steady(name));
            Vec::from_iter(steady.map(|(name, value)| (format!("{field}.{name}"), value.clone())))
        }
        label => vec![(field.to_owned(), label.clone())],
    };
    Value::Object(LABEL_FIELDS.into_iter().flat_map(list).collect())
}

fn is_varying(name: &HeaderName) -> bool {
    let matches = |pattern: &&str| match pattern.strip_suffix('*') {
        Some(start) => name.as_str().starts_with(start),
        None => name == pattern,
    };
    VARYING_HEADERS.iter().any(matches)
}

fn describe_header((name, value): (&HeaderName, &HeaderValue)) -> String {
    let text = value.as_bytes().escape_ascii().to_string();
    // Each attempt has another signature. The id of its key ends at the first slash.
    let is_signed = name == header::AUTHORIZATION && text.starts_with("AWS4-");
    let end = text.find('/').filter(|_| is_signed).unwrap_or(text.len());
    format!("{name}: {}", &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(uri: &str, headers: &[(&str, &str)]) -> Vec<String> {
        let add =
            |request: request::Builder, (name, value): &(&str, &str)| request.header(*name, *value);
        let request = headers.iter().fold(http::Request::post(uri), add);
        list_session_marks(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn keys_cookies_and_unknown_headers_tell_sessions_apart() {
        for name in ["authorization", "x-api-key", "cookie", "x-rollout"] {
            assert_ne!(list("/", &[(name, "a/1")]), list("/", &[(name, "a/2")]));
        }
        assert_ne!(list("/?key=1", &[]), list("/?key=2", &[]));
    }

    #[test]
    fn retry_has_the_session_of_its_first_attempt() {
        let attempt = |key: &str, number: &str| {
            let signature = format!("AWS4-HMAC-SHA256 Credential={key}/day, Signature={number}");
            let varying = ["x-stainless-retry-count", "traceparent", "x-amz-date"];
            let mut headers = varying.map(|name| (name, number)).to_vec();
            headers.extend([("authorization", &*signature), ("x-rollout", "7")]);
            headers.rotate_right(number.len());
            list("/", &headers)
        };
        assert_eq!(attempt("a", "1"), attempt("a", "10000"));
        assert_ne!(attempt("a", "1"), attempt("b", "1"));
    }
}
