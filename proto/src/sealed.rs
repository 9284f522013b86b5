//! Sealed records: descriptions of sandboxes and images that only hosts of their domain can read.
//!
//! The domain and the id of its key are in clear, so that a host notices if its key is damaged.
//! Turn records are sealed in their own way, see [`crate::turn`].
//!
//! Layout: `docs/reference/formats.md`.

use crate::body::DomainKey;
use crate::codec::{FormatError, Reader, Writer};
use crate::ids::{ChunkName, DomainId};

const FORMAT: &str = "sealed record";
const VERSION: u8 = 1;

/// Tells the keys of a domain apart, and reveals nothing of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId(pub [u8; 8]);

impl KeyId {
    pub fn of(key: &DomainKey) -> Self {
        let id = key.derive("tidepool v1 identity of a domain key", b"");
        let (id, _) = id.split_first_chunk().expect("a derived key has 32 bytes");
        Self(*id)
    }
}

/// Returns the name under which releases 0.4 to 0.8 have sealed the record of a sandbox with needs.
pub fn name_needs_alias(domain: &DomainId) -> DomainId {
    let hash = blake3::hash(domain.as_str().as_bytes()).to_hex();
    let alias = format!("needs.{}", &hash[..32]);
    alias.parse().expect("a short label")
}

/// A record as it lies in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedRecord {
    pub domain: DomainId,
    pub key: KeyId,
    name: ChunkName,
    body: Vec<u8>,
}

impl SealedRecord {
    /// Seals a record of at most [`crate::MAX_CHUNK_LEN`] bytes. `nonce` is fresh and random.
    pub fn seal(domain: DomainId, key: &DomainKey, plain: &[u8], nonce: [u8; 12]) -> Self {
        let name = key.name(plain);
        Self {
            domain,
            key: KeyId::of(key),
            name,
            body: key.encode(&name, plain, &[], Some(nonce)),
        }
    }

    /// Returns the plaintext. Fails if another key sealed the record.
    pub fn open(&self, key: &DomainKey) -> Result<Vec<u8>, FormatError> {
        key.open(&self.name, &self.body)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.bytes(self.domain.as_str().as_bytes());
        w.raw(&self.key.0);
        w.raw(&self.name.0);
        w.raw(&self.body);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned(FORMAT, bytes, VERSION)?;
        let domain = r.text(DomainId::MAX_LEN)?;
        let domain = domain.parse().map_err(|_| r.invalid("not a domain"))?;
        let (key, name) = (KeyId(r.array()?), ChunkName(r.array()?));
        let body = r.raw(r.left())?.to_vec();
        Ok(Self {
            domain,
            key,
            name,
            body,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_opens_with_its_key_only_and_shows_nothing() {
        let (key, other) = (DomainKey::new([1; 32]), DomainKey::new([2; 32]));
        let domain: DomainId = "team".parse().unwrap();
        let plain = b"TOKEN=a secret";
        let record = SealedRecord::seal(domain, &key, plain, [3; 12]);
        let stored = record.encode();
        assert!(!stored.windows(6).any(|part| part == b"secret"));
        let read = SealedRecord::decode(&stored).unwrap();
        assert_eq!(read, record);
        assert_eq!(read.open(&key).unwrap(), plain);
        assert_eq!(read.key, KeyId::of(&key));
        assert_ne!(read.key, KeyId::of(&other));
        assert!(read.open(&other).is_err());
    }
}
