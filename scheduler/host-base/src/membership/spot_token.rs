//! The token of spot hosts: a host's certificate, the domain key and the addresses of the store.
//! `cluster/fleet.rs` issues it, and `daemon/spot.rs` reads it. See
//! `docs/design/107-spot-hosts.md`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tidepool_proto::FormatError;
use tidepool_proto::codec::{Reader, Writer};
use tidepool_startup::address::Address;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::CertificateFacts;

use crate::error::{HostError, Result};

const PREFIX: &str = "tps1.";
const VERSION: u8 = 1;
const MAX_PEM_BYTES: usize = 8 << 10;
const MAX_ADDRESSES: usize = 1024;
/// An encoded address has at least its length and one character.
const MIN_ADDRESS_BYTES: usize = 2;
const MAX_ADDRESS_BYTES: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpotToken {
    pub identity: ClientIdentity,
    pub domain_key: [u8; 32],
    pub store: Vec<Address>,
}

impl SpotToken {
    /// Tells such a token from an invitation.
    pub fn has_prefix(text: &str) -> bool {
        text.trim().starts_with(PREFIX)
    }

    pub fn encode(&self) -> String {
        let mut w = Writer::versioned(VERSION);
        for pem in [&self.identity.ca, &self.identity.cert, &self.identity.key] {
            w.bytes(pem.as_bytes());
        }
        w.varint(self.store.len() as u64);
        for address in &self.store {
            w.bytes(address.to_string().as_bytes());
        }
        w.raw(&self.domain_key);
        let mut bytes = w.into_bytes();
        // A mistyped domain key would seal data that no other host can read.
        bytes.extend(compute_checksum(&bytes));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    pub fn decode(text: &str) -> Result<Self> {
        let invalid = |why: &str| HostError::invalid(format!("invalid token of spot hosts: {why}"));
        let encoded = text.trim().strip_prefix(PREFIX).unwrap_or_default();
        let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
        let whole = bytes.split_last_chunk();
        let whole = whole.filter(|(content, sum)| compute_checksum(content) == **sum);
        let (content, _) = whole.ok_or_else(|| invalid("it is cut off or mistyped"))?;
        Self::read(content).map_err(|e| invalid(&e.to_string()))
    }

    fn read(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned("token of spot hosts", bytes, VERSION)?;
        let identity = ClientIdentity {
            ca: r.text(MAX_PEM_BYTES)?,
            cert: r.text(MAX_PEM_BYTES)?,
            key: r.text(MAX_PEM_BYTES)?,
        };
        let mut store = Vec::new();
        for _ in 0..r.count(MAX_ADDRESSES, MIN_ADDRESS_BYTES)? {
            let address = r.text(MAX_ADDRESS_BYTES)?.parse();
            store.push(address.map_err(|_| r.invalid("an address"))?);
        }
        let domain_key = r.array()?;
        r.finish()?;
        Ok(Self {
            identity,
            domain_key,
            store,
        })
    }

    /// Reads the serial number and the lifetime of its certificate.
    pub fn read_facts(&self) -> Result<CertificateFacts> {
        CertificateFacts::from_pem(&self.identity.cert).map_err(HostError::caused_by)
    }
}

fn compute_checksum(content: &[u8]) -> [u8; 8] {
    let hash = blake3::hash(content);
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_any_changed_character_is_refused() {
        let token = SpotToken {
            identity: ClientIdentity {
                ca: "ca".into(),
                cert: "cert".into(),
                key: "key".into(),
            },
            domain_key: [7; 32],
            store: (["store-1:7480", "[::1]:1"].iter().flat_map(|a| a.parse())).collect(),
        };
        let text = token.encode();
        assert_eq!(SpotToken::decode(&format!(" {text}\n")).unwrap(), token);
        for at in 0..text.len() {
            let other = if text[at..].starts_with('A') {
                "B"
            } else {
                "A"
            };
            let mistyped = [&text[..at], other, &text[at + 1..]].concat();
            assert!(SpotToken::decode(&mistyped).is_err(), "{mistyped}");
            assert!(SpotToken::decode(&text[..at]).is_err(), "{at}");
        }
    }
}
