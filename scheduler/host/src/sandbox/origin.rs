//! Recognises the request that made a sandbox when it comes again, because its answer was lost.
//! Creations and forks keep an [`Origin`] in the sandbox's record.

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::key::check_key;

/// The request that made a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Its idempotency key.
    pub(crate) key: String,
    /// A hash of all that it asked for.
    digest: String,
}

impl Origin {
    /// Describes a request. None if it has no key.
    pub(crate) fn of(key: &str, request: &impl Serialize) -> Result<Option<Self>> {
        if key.is_empty() {
            return Ok(None);
        }
        check_key(key)?;
        let request = serde_json::to_vec(request).expect("a request has only text keys");
        Ok(Some(Self {
            key: key.to_owned(),
            digest: blake3::hash(&request).to_hex().to_string(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_tells_requests_with_the_same_key_apart() {
        let origin = |key, request| Origin::of(key, &request).unwrap();
        assert_eq!(origin("", "a"), None);
        assert_eq!(origin("k", "a"), origin("k", "a"));
        assert_ne!(origin("k", "a"), origin("k", "b"));
        assert!(Origin::of("with space", &"a").is_err());
    }
}
