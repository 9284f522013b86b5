//! Puts the values of secrets into the headers of a request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, header};
use memchr::memmem;
use serde::{Deserialize, Serialize};
use tidepool_model_proxy::Mask;
use tidepool_proto::api::egress::{SecretInfo, SetSecret};

use crate::refusal::Refusal;
use crate::target::{Destination, Pattern};

const MAX_NAME_BYTES: usize = 160;
const MAX_BYTES: usize = 16 << 10;
/// Masking a shorter value would damage downloads that hold it by chance.
const MIN_MASKED_BYTES: usize = 6;
const REFERENCE: &str = "${secrets.";

/// A secret as the store has it, sealed. It cannot be printed.
#[derive(Clone, Serialize, Deserialize)]
pub struct Secret {
    pub info: SecretInfo,
    pub value: String,
}

impl Secret {
    pub(crate) fn is_for(&self, to: &Destination) -> bool {
        let mut hosts = self.info.hosts.iter().flat_map(|host| Pattern::parse(host));
        hosts.any(|pattern| pattern.has_host(to))
    }
}

/// The hash keeps one placeholder from being the start of another.
pub fn name_placeholder(name: &str) -> String {
    let hash = blake3::hash(name.as_bytes()).to_hex();
    format!("tidepool-secret-{name}-{}", &hash[..8])
}

pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_valid = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_valid) {
        return Ok(());
    }
    // The text may be NAME=VALUE, so the error leaves it out.
    Err(format!(
        "the name of a secret has 1 to {MAX_NAME_BYTES} letters, digits, _ and -"
    ))
}

pub fn check_secret(name: &str, new: &SetSecret) -> Result<(), String> {
    check_name(name)?;
    if !(1..=MAX_BYTES).contains(&new.value.len()) || new.value.contains(char::is_control) {
        return Err(format!(
            "a secret goes into HTTP headers, so it is one line of 1 to {MAX_BYTES} bytes"
        ));
    }
    if new
        .metadata
        .iter()
        .map(|(k, v)| k.len() + v.len())
        .sum::<usize>()
        > MAX_BYTES
    {
        return Err(format!(
            "the metadata of a secret has at most {MAX_BYTES} bytes"
        ));
    }
    if Pattern::parse_all(&new.hosts)?.is_empty() {
        return Err("name at least one host that may get the secret".into());
    }
    Ok(())
}

/// Lists the names in each `${secrets.NAME}`.
pub(crate) fn list_references(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.split(REFERENCE).skip(1);
    starts.filter_map(|rest| Some(rest.split_once('}')?.0))
}

/// Finds the placeholders of a sandbox's secrets in the parts of a request.
pub(crate) struct Lookout {
    /// Each name with its placeholder.
    wanted: Vec<(String, String)>,
    /// The end of the parts so far, where a placeholder may have begun.
    tail: Vec<u8>,
}

impl Lookout {
    pub(crate) fn new(names: &[String]) -> Self {
        let pair = |name: &String| (name.clone(), name_placeholder(name));
        Self {
            wanted: names.iter().map(pair).collect(),
            tail: Vec::new(),
        }
    }

    /// Lists the names of the secrets whose placeholders are in `text`.
    pub(crate) fn find(&self, text: &[u8]) -> Vec<String> {
        let found = self.wanted.iter();
        let found = found.filter(|(_, wanted)| memmem::find(text, wanted.as_bytes()).is_some());
        found.map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn find_in_headers(&self, headers: &HeaderMap) -> Vec<String> {
        let find = |value: &HeaderValue| match value.to_str().ok().and_then(decode_basic) {
            Some(decoded) => self.find(decoded.as_bytes()),
            None => self.find(value.as_bytes()),
        };
        headers.values().flat_map(find).collect()
    }

    pub(crate) fn find_in_next_part(&mut self, part: &[u8]) -> Vec<String> {
        let lengths = self.wanted.iter().map(|(_, wanted)| wanted.len());
        let longest = lengths.max().unwrap_or_default();
        self.tail
            .extend_from_slice(&part[..part.len().min(longest)]);
        let found = [self.find(&self.tail), self.find(part)].concat();
        let last = if part.len() > longest {
            part
        } else {
            &self.tail
        };
        self.tail = last[last.len().saturating_sub(longest)..].to_vec();
        found
    }
}

/// All that the host adds to the requests for one verified destination.
#[derive(Default)]
pub(crate) struct Additions {
    pub(crate) secrets: Vec<Secret>,
    /// The names of the secrets whose placeholders the sandbox may use.
    pub(crate) granted: Vec<String>,
    pub(crate) headers: Vec<(http::HeaderName, String)>,
}

impl Additions {
    pub(crate) fn is_empty(&self) -> bool {
        self.secrets.is_empty() && self.headers.is_empty()
    }

    /// Returns the masks for the response. They cover every secret of the destination, since a
    /// server may show what an earlier request has sent.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) -> Result<Vec<Mask>, Refusal> {
        // A server drops the spaces at the ends of a header, and may show the rest.
        let forms = |s: &Secret| [s.value.clone(), s.value.trim().to_owned()];
        let mut hidden = Vec::from_iter(self.secrets.iter().flat_map(forms));
        hidden.dedup();
        for (_, value) in headers.iter_mut().filter(|(name, _)| *name != header::HOST) {
            let Ok(text) = value.to_str() else { continue };
            if let Some(filled) = self.fill_placeholders(text) {
                *value = build_value(&filled)?;
            } else if let Some(filled) = decode_basic(text).and_then(|t| self.fill_placeholders(&t))
            {
                let encoded = STANDARD.encode(filled);
                *value = build_value(&format!("Basic {encoded}"))?;
                hidden.push(encoded);
            }
        }
        for (name, template) in &self.headers {
            headers.insert(name, build_value(&self.fill_references(template)?)?);
        }
        hidden.extend(
            self.secrets
                .iter()
                .flat_map(|s| list_base64_forms(&s.value)),
        );
        if !hidden.is_empty() {
            headers.insert(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static("identity"),
            );
        }
        // One secret may be a part of another.
        hidden.sort_by_key(|text| std::cmp::Reverse(text.len()));
        Ok(hidden
            .iter()
            .filter_map(|text| Mask::new(text.as_bytes(), MIN_MASKED_BYTES))
            .collect())
    }

    fn fill_placeholders(&self, text: &str) -> Option<String> {
        let granted = self
            .secrets
            .iter()
            .filter(|s| self.granted.contains(&s.info.name));
        // Once for each header, which bounds its length.
        let fill = |text: String, s: &Secret| text.replacen(&s.info.placeholder, &s.value, 1);
        Some(granted.fold(text.to_owned(), fill)).filter(|filled| filled != text)
    }

    fn fill_references(&self, template: &str) -> Result<String, Refusal> {
        list_references(template).try_fold(template.to_owned(), |text, name| {
            let Some(secret) = self.secrets.iter().find(|s| s.info.name == name) else {
                return Err(Refusal::by_rule(format!(
                    "a rule needs the secret {name}, which is removed or not for this host"
                )));
            };
            Ok(text.replace(&format!("{REFERENCE}{name}}}"), &secret.value))
        })
    }
}

/// Lists the part of a longer text's base64 that depends on the value alone, for each alignment.
fn list_base64_forms(value: &str) -> [String; 3] {
    [0, 1, 2].map(|skipped| {
        let rest = value.as_bytes().get(skipped..).unwrap_or_default();
        STANDARD.encode(&rest[..rest.len() / 3 * 3])
    })
}

fn decode_basic(text: &str) -> Option<String> {
    let (_, encoded) = text
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()
}

fn build_value(text: &str) -> Result<HeaderValue, Refusal> {
    let invalid = |_| Refusal::failed("a secret does not fit into a header".into());
    let mut value = HeaderValue::from_bytes(text.as_bytes()).map_err(invalid)?;
    value.set_sensitive(true);
    Ok(value)
}
