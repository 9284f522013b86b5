//! The hashes by which the ledger compares two writes. Secrets are not in a request yet.

use std::collections::BTreeMap;

use http::request;
use memchr::memmem;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::message::{MAX_PARSED_BYTES, parse_json, read_content_type};
use crate::target::Destination;
use crate::volatile::{
    is_credential_header, is_credential_parameter, is_volatile_field, is_volatile_header,
    is_volatile_in_0_4, list_lasting_parameters,
};

/// An entry has a hash for so many parts. Others count, but no refusal names them.
const MAX_PARTS: usize = 32;
/// The fields of JSON objects are parts down to this depth.
const MAX_DEPTH: usize = 3;

/// The content of a write, without the parts that differ between two runs of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Content {
    pub(crate) hash: String,
    /// The hash of the query and the body without their ids and times.
    pub(crate) outline: String,
    /// A short hash of each part, by a name such as `the header accept`.
    pub(crate) parts: BTreeMap<String, u32>,
}

impl Content {
    pub(crate) fn new(to: &Destination, head: &request::Parts, body: &[u8]) -> Self {
        let mut hasher = ContentHasher::default();
        let target = format!("{} {to} {}", head.method, head.uri.path());
        add_framed(&mut hasher.whole, target.as_bytes());
        hasher.add_query(head.uri.query().unwrap_or_default());
        hasher.add_body(read_content_type(head), body);
        let mut headers = Vec::from_iter(&head.headers);
        headers.retain(|(name, _)| !is_volatile_header(name.as_str()));
        headers.sort_by_key(|(name, _)| name.as_str());
        for (name, value) in headers {
            hasher.add_part(format!("the header {name}"), value.as_bytes());
        }
        Self {
            hash: finish_hash(&hasher.whole),
            outline: finish_hash(&hasher.outline),
            parts: hasher.parts,
        }
    }

    pub(crate) fn list_differences<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        let added = other.parts.keys().filter(|n| !self.parts.contains_key(*n));
        let names = self.parts.keys().chain(added);
        let differing = names.filter(|name| self.parts.get(*name) != other.parts.get(*name));
        differing.map(String::as_str).collect()
    }
}

#[derive(Default)]
struct ContentHasher {
    whole: blake3::Hasher,
    outline: blake3::Hasher,
    parts: BTreeMap<String, u32>,
}

impl ContentHasher {
    fn add_part(&mut self, name: String, value: &[u8]) {
        let hash = blake3::hash(value);
        add_framed(&mut self.whole, name.as_bytes());
        self.whole.update(hash.as_bytes());
        if self.parts.len() < MAX_PARTS {
            let short = u32::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"));
            let known = self.parts.entry(format!("{name:.60}")).or_default();
            *known = known.rotate_left(1) ^ short;
        }
    }

    /// Adds a part that the outline has too.
    fn add_data(&mut self, name: String, value: &[u8]) {
        add_framed(&mut self.outline, &mask_ids(name.as_bytes()));
        if value.len() <= MAX_PARSED_BYTES {
            add_framed(&mut self.outline, &mask_ids(value));
        } else {
            add_framed(&mut self.outline, value);
        }
        self.add_part(name, value);
    }

    fn add_query(&mut self, query: &str) {
        for (name, value) in list_lasting_parameters(query) {
            self.add_data(format!("the query parameter {name}"), value.as_bytes());
        }
    }

    fn add_body(&mut self, content_type: &str, body: &[u8]) {
        let (kind, boundary) = split_boundary(content_type);
        self.add_part("the header content-type".into(), kind.as_bytes());
        let is_form = kind.contains("x-www-form-urlencoded") && body.len() <= MAX_PARSED_BYTES;
        let text = is_form.then(|| str::from_utf8(body).ok()).flatten();
        if !boundary.is_empty() {
            for part in split_parts(body, boundary) {
                self.add_data("the body".into(), part);
            }
        } else if let Some(json) = (is_form || kind.contains("json"))
            .then(|| parse_json(body))
            .flatten()
        {
            self.add_json(json, body);
        } else if let Some(form) = text.filter(|text| text.contains('=')) {
            let mut fields = Vec::from_iter(form.split('&').map(|field| {
                let name = field.split('=').next().unwrap_or_default();
                (name, field)
            }));
            fields.retain(|(name, _)| !is_volatile_field(name));
            for (name, field) in fields {
                self.add_data(format!("the field {name}"), field.as_bytes());
            }
        } else {
            self.add_data("the body".into(), body);
        }
    }

    fn add_json(&mut self, mut json: Value, text: &[u8]) {
        json.sort_all_objects();
        // Parsing rounds long numbers, so their digits count too.
        for number in list_long_numbers(text) {
            add_framed(&mut self.whole, number);
        }
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| !is_volatile_field(name));
        }
        add_framed(&mut self.whole, json.to_string().as_bytes());
        self.add_fields(&json, "", 0);
    }

    fn add_fields(&mut self, json: &Value, path: &str, depth: usize) {
        match json.as_object().filter(|_| depth < MAX_DEPTH) {
            Some(fields) => {
                for (name, value) in fields {
                    self.add_fields(value, &format!("{path}.{name:.60}"), depth + 1);
                }
            }
            None if depth == 0 => self.add_data("the body".into(), json.to_string().as_bytes()),
            None => {
                let name = format!("the field {}", &path[1..]);
                self.add_data(name, json.to_string().as_bytes());
            }
        }
    }
}

fn add_framed(hash: &mut blake3::Hasher, part: &[u8]) {
    hash.update(&(part.len() as u64).to_le_bytes()).update(part);
}

fn finish_hash(hash: &blake3::Hasher) -> String {
    hash.finalize().to_hex()[..32].to_owned()
}

/// Replaces each word with a digit, as ids and times have one.
fn mask_ids(text: &[u8]) -> Vec<u8> {
    let is_in_word = |b: &u8| b.is_ascii_alphanumeric() || b"-_.:+%".contains(b);
    let mut masked = Vec::with_capacity(text.len());
    for run in text.chunk_by(|a, b| is_in_word(a) == is_in_word(b)) {
        let is_id = run.iter().any(u8::is_ascii_digit);
        masked.extend_from_slice(if is_id { b"#" } else { run });
    }
    masked
}

/// Lists the numbers of valid JSON that have more digits than a float, in the order of their text.
fn list_long_numbers(json: &[u8]) -> Vec<&[u8]> {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let words = json.split(|b| {
        is_in_string ^= *b == b'"' && !is_escaped;
        is_escaped = *b == b'\\' && !is_escaped;
        is_in_string || !(b.is_ascii_digit() || *b == b'.')
    });
    let mut numbers = Vec::from_iter(words.filter(|word| word.len() > f64::DIGITS as usize));
    numbers.sort_unstable();
    numbers
}

/// Returns a content type without its multipart boundary, and that boundary.
fn split_boundary(content_type: &str) -> (&str, &str) {
    let split = content_type.split_once("boundary=");
    let (kind, rest) = split.unwrap_or((content_type, ""));
    let boundary = rest.split(';').next().unwrap_or_default();
    (kind, boundary.trim_matches('"'))
}

fn split_parts<'a>(body: &'a [u8], boundary: &str) -> Vec<&'a [u8]> {
    let (delimiter, mut from) = (format!("--{boundary}"), 0);
    let mut parts = Vec::new();
    // A body of nothing but delimiters must not fill the memory.
    for at in memmem::find_iter(body, &delimiter).take(MAX_PARSED_BYTES) {
        parts.push(&body[from..at]);
        from = at + delimiter.len();
    }
    parts.push(&body[from..]);
    parts
}

pub(crate) fn hash_credentials(head: &request::Parts) -> String {
    let headers = head.headers.iter();
    let headers = headers.filter(|(name, _)| is_credential_header(name.as_str()));
    let parameters = head.uri.query().unwrap_or_default().split('&');
    let parameters = parameters.filter_map(|text| text.split_once('='));
    let parameters = parameters.filter(|(name, _)| is_credential_parameter(name));
    let mut values = Vec::from_iter(headers.map(|(_, value)| value.as_bytes()));
    values.extend(parameters.map(|(_, value)| value.as_bytes()));
    values.sort_unstable();
    let mut hash = blake3::Hasher::new();
    for value in values {
        add_framed(&mut hash, value);
    }
    finish_hash(&hash)
}

/// Returns the hash by which release 0.4 compares writes. It must never change.
pub(crate) fn compute_fingerprint(to: &Destination, head: &request::Parts, body: &[u8]) -> String {
    let mut hash = blake3::Hasher::new();
    let mut add = |part: &[u8]| add_framed(&mut hash, part);
    add(format!("{} {to} {}", head.method, head.uri).as_bytes());
    let mut headers = Vec::from_iter(head.headers.iter().map(|(n, v)| (n.as_str(), v.as_bytes())));
    headers.retain(|(name, _)| !is_volatile_in_0_4(name));
    headers.sort_unstable();
    for (name, value) in headers {
        add(name.as_bytes());
        add(value);
    }
    let (kind, boundary) = split_boundary(read_content_type(head));
    add(kind.as_bytes());
    if !boundary.is_empty() {
        split_parts(body, boundary).into_iter().for_each(add);
    } else if let Some(mut json) = parse_json(body).filter(|_| kind.contains("json")) {
        json.sort_all_objects();
        add(json.to_string().as_bytes());
        let mut numbers = Vec::from_iter(
            body.split(|b| !b.is_ascii_digit())
                .filter(|n| !n.is_empty()),
        );
        numbers.sort_unstable();
        numbers.into_iter().for_each(add);
    } else {
        add(body);
    }
    finish_hash(&hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = "content-type: application/json";
    const FORM: &str = "content-type: application/x-www-form-urlencoded";

    /// Each `@` of a request is replaced by `value`.
    fn hash_post([target, header, body]: [&str; 3], value: &str) -> Content {
        let to = Destination {
            name: None,
            address: "192.0.2.7:80".parse().unwrap(),
        };
        let [target, header, body] = [target, header, body].map(|text| text.replace('@', value));
        let (name, value) = header.split_once(": ").unwrap();
        let request = http::Request::post(target).header(name, value).body(());
        Content::new(&to, &request.unwrap().into_parts().0, body.as_bytes())
    }

    #[test]
    fn credentials_traces_and_idempotency_keys_do_not_count() {
        let mut requests = vec![
            ["/", JSON, r#"{"Name":"n","ClientRequestToken":"@"}"#],
            ["/", JSON, r#"{"idempotency_key":"12345678901234567@"}"#],
            ["/", FORM, "Action=RunInstances&ClientToken=@"],
            ["/", FORM, "text=a&csrfmiddlewaretoken=@"],
            ["/f?X-Amz-Date=@&X-Amz-Signature=@&partNumber=1", JSON, ""],
            ["/f?se=@&sig=@", JSON, ""],
            ["/f?Expires=@&Signature=@", JSON, ""],
            ["/f?access_token=@", JSON, ""],
            [
                "/",
                "content-type: multipart/mixed; boundary=@",
                "--@\r\n1\r\n--@--",
            ],
        ];
        let headers = [
            "idempotency-key: @",
            "x-amz-date: @",
            "x-amz-content-sha256: @",
            "x-csrftoken: @",
            "b3: @",
            "x-datadog-parent-id: @",
            "x-goog-api-client: @",
            "x-sentry-auth: @",
        ];
        requests.extend(headers.map(|header| ["/", header, "a"]));
        for request in requests {
            assert_eq!(
                hash_post(request, "a1"),
                hash_post(request, "b22"),
                "{request:?}"
            );
        }
        let of = |body| hash_post(["/", JSON, body], "");
        assert_eq!(of(r#"{"a":1,"b":2}"#), of(r#"{"b": 2, "a": 1}"#));
    }

    #[test]
    fn credentials_have_a_hash_of_their_own() {
        let hash = |target, name, value| {
            let request = http::Request::post(target).header(name, value).body(());
            hash_credentials(&request.unwrap().into_parts().0)
        };
        assert_ne!(hash("/", "cookie", "a"), hash("/", "cookie", "b"));
        assert_ne!(hash("/?token=a", "b3", "a"), hash("/?token=b", "b3", "a"));
        assert_eq!(hash("/?page=1", "b3", "a"), hash("/?page=2", "b3", "b"));
    }

    #[test]
    fn any_other_difference_counts_and_is_named() {
        for (request, part) in [
            (["/", JSON, r#"{"a":{"time":@}}"#], "the field a.time"),
            (["/", JSON, r#"{"token":"@"}"#], "the field token"),
            (
                ["/", JSON, r#"{"a":{"ClientToken":@}}"#],
                "the field a.ClientToken",
            ),
            (["/", JSON, "[@]"], "the body"),
            (["/", FORM, "a=1&b=@"], "the field b"),
            (["/?expires=@", JSON, ""], "the query parameter expires"),
            (["/", "x-update-mode: @", ""], "the header x-update-mode"),
            (["/", "lock-token: @", ""], "the header lock-token"),
            (
                ["/", "x-amz-meta-token: @", ""],
                "the header x-amz-meta-token",
            ),
            (
                ["/", "x-amz-object-lock-retain-until-date: @", ""],
                "the header x-amz-object-lock-retain-until-date",
            ),
            (["/", "mcp-session-id: @", ""], "the header mcp-session-id"),
            (["/", "accept: */*", "at @"], "the body"),
        ] {
            let (a, b) = (hash_post(request, "1"), hash_post(request, "2"));
            assert_ne!(a.hash, b.hash, "{request:?}");
            assert_eq!(a.list_differences(&b), [part]);
            assert_eq!(a.outline, b.outline, "{request:?}");
        }
        let long = ["/", JSON, r#"["\"",10000000000000000000000@]"#];
        assert_ne!(hash_post(long, "1").hash, hash_post(long, "2").hash);
        let text = ["/", JSON, r#"{"flag":"@"}"#];
        assert_ne!(
            hash_post(text, "on").outline,
            hash_post(text, "off").outline
        );
    }
}
