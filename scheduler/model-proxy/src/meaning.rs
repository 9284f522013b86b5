//! The meaning of a request: a hash that does not depend on how the request is written. `api`
//! computes it, and the host's journal finds the answer to a repeated request by it.

use std::collections::BTreeMap;

use serde_json::Value;

/// Hints to the server in the middle of messages. They move from request to request.
const HINTS: [&str; 1] = ["cache_control"];

/// The fingerprint of a request: a hash of everything in it but the fields that vary in retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Meaning(pub [u8; 32]);

/// A short and loose hash of a request. It tells whether an agent has repeated a cut call, also if
/// that agent has changed its options for the retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallName(pub u64);

impl CallName {
    /// Names a request that is no step.
    pub(crate) fn of_path(path: &str) -> Self {
        MeaningHasher::new(path).finish().into()
    }
}

impl From<Meaning> for CallName {
    fn from(Meaning(hash): Meaning) -> Self {
        Self(u64::from_le_bytes(std::array::from_fn(|at| hash[at])))
    }
}

/// Hashes the fields of a request.
#[derive(Clone)]
pub(crate) struct MeaningHasher(blake3::Hasher);

impl MeaningHasher {
    pub(crate) fn new(subject: &str) -> Self {
        let mut hasher = Self(blake3::Hasher::new());
        hasher.add_text(subject);
        hasher
    }

    /// Adds a field. One that is absent counts as null.
    pub(crate) fn add(&mut self, name: &str, value: &Value) {
        self.add_text(name);
        self.add_value(value);
    }

    /// Adds the fields of an object. Their order means nothing.
    pub(crate) fn add_fields<'a>(&mut self, fields: impl Iterator<Item = (&'a String, &'a Value)>) {
        let fields = fields.filter(|(name, _)| !HINTS.contains(&name.as_str()));
        let fields: BTreeMap<&String, &Value> = fields.collect();
        self.add_start(b'{', fields.len());
        for (name, value) in fields {
            self.add(name, value);
        }
    }

    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add_start(b'#', bytes.len());
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> Meaning {
        Meaning(*self.0.finalize().as_bytes())
    }

    fn add_value(&mut self, value: &Value) {
        match value {
            Value::Array(items) => {
                self.add_start(b'[', items.len());
                items.iter().for_each(|item| self.add_value(item));
            }
            Value::Object(fields) => self.add_fields(fields.iter()),
            Value::String(text) => self.add_text(text),
            plain => {
                self.add_start(b'=', 0);
                self.add_text(&plain.to_string());
            }
        }
    }

    fn add_text(&mut self, text: &str) {
        self.add_start(b'"', text.len());
        self.0.update(text.as_bytes());
    }

    fn add_start(&mut self, kind: u8, len: usize) {
        self.0.update(&[kind]);
        self.0.update(&(len as u64).to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hash(value: &Value) -> Meaning {
        let mut hasher = MeaningHasher::new("m");
        hasher.add("f", value);
        hasher.finish()
    }

    #[test]
    fn values_that_look_alike_have_different_hashes() {
        let values = [
            json!(null),
            json!("null"),
            json!([]),
            json!({}),
            json!([["a"], "b"]),
            json!([["a", "b"]]),
            json!({"a": "b"}),
            json!(["a", "b"]),
            json!("ab"),
            json!(1),
            json!("1"),
        ];
        for (i, a) in values.iter().enumerate() {
            for b in &values[i + 1..] {
                assert_ne!(hash(a), hash(b), "{a} and {b}");
            }
        }
    }
}
