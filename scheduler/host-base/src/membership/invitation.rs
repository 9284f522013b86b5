//! Inviting a host: a token with which it joins the store and gets the domain key.
//! `cluster/fleet.rs` issues tokens, and a daemon that starts with `--join` uses one.
//!
//! The store never sees the key. The new host fetches it from the one that invited it, with a
//! secret that only the token holds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use tidepool_host_client::calls;
use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{DomainId, ErrorKind, FormatError};

use crate::error::{HostError, Result};
use crate::membership::certificate::HostCertificate;
use crate::membership::peers::Peers;

const PREFIX: &str = "tph1.";
const VERSION: u8 = 2;
const MAX_STORE_TOKEN: usize = 64 << 10;
/// The most invitations that are open at a time.
const MAX_OPEN: usize = 1024;

/// The content of a host's token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// Lets a store node join.
    pub store_token: String,
    /// The API of the host that has the domain key.
    pub addr: SocketAddr,
    pub domain: DomainId,
    pub secret: [u8; 32],
}

impl Invitation {
    pub fn encode(&self) -> String {
        let mut w = Writer::versioned(VERSION);
        w.bytes(self.store_token.as_bytes());
        w.bytes(self.addr.to_string().as_bytes());
        w.bytes(self.domain.as_str().as_bytes());
        w.raw(&self.secret);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(w.into_bytes()))
    }

    pub fn decode(text: &str) -> Result<Self> {
        let invalid = |why: String| HostError::invalid(format!("invalid token of a host: {why}"));
        let text = text.trim().strip_prefix(PREFIX);
        let text = text.ok_or_else(|| invalid(format!("it does not start with {PREFIX}")))?;
        let bytes = URL_SAFE_NO_PAD.decode(text);
        let bytes = bytes.map_err(|e| invalid(e.to_string()))?;
        Self::read(&bytes).map_err(|e| invalid(e.to_string()))
    }

    fn read(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned("token of a host", bytes, VERSION)?;
        let store_token = r.text(MAX_STORE_TOKEN)?;
        let addr = r.text(64)?.parse().map_err(|_| r.invalid("an address"))?;
        let domain = r.text(64)?.parse().map_err(|_| r.invalid("a domain"))?;
        let secret = r.array()?;
        r.finish()?;
        Ok(Self {
            store_token,
            addr,
            domain,
            secret,
        })
    }

    /// Checks that the invited host has the domain whose key it gets.
    pub fn check_domain(&self, domain: &DomainId) -> Result<()> {
        if self.domain == *domain {
            return Ok(());
        }
        Err(HostError::invalid(format!(
            "the token is for hosts of domain {0}, not {domain}; start with --domain {0}",
            self.domain
        )))
    }

    /// Checks that the host that invited this one accepts connections.
    pub async fn probe_host(&self) -> Result<()> {
        let connected = tokio::net::TcpStream::connect(self.addr).await;
        let unavailable = |e: std::io::Error| HostError::new(ErrorKind::Unavailable, e.to_string());
        connected.map(drop).map_err(unavailable)
    }

    /// Fetches the domain key from the host that invited this one.
    pub async fn fetch_key(&self, certificate: Arc<HostCertificate>) -> Result<[u8; 32]> {
        let call = calls::give_key(hex::encode(self.secret));
        let failure = format!("the host at {} did not give the domain key", self.addr);
        let key = Peers::new(certificate).ask(self.addr, call).await;
        let key = hex::decode(key.map_err(|e| e.context(&failure))?).ok();
        key.and_then(|key| key.try_into().ok())
            .ok_or_else(|| HostError::failed(format!("{failure}: its answer is no key")))
    }
}

/// The invitations of this daemon that hosts can still use.
#[derive(Default)]
pub struct OpenInvitations(Mutex<Vec<OpenInvitation>>);

struct OpenInvitation {
    /// The hash of the secret. `blake3::Hash` compares in constant time.
    secret: blake3::Hash,
    until: Instant,
    uses: u32,
}

impl OpenInvitations {
    /// Opens an invitation and returns its secret.
    pub fn open(&self, lifetime: Duration, uses: u32) -> Result<[u8; 32]> {
        let secret: [u8; 32] = rand::random();
        let mut open = self.0.lock();
        open.retain(|invitation| invitation.until > Instant::now() && invitation.uses > 0);
        if open.len() >= MAX_OPEN {
            let text = format!("{MAX_OPEN} invitations are open; wait until one ends");
            return Err(HostError::conflict(text));
        }
        open.push(OpenInvitation {
            secret: blake3::hash(&secret),
            until: Instant::now() + lifetime,
            uses,
        });
        Ok(secret)
    }

    /// Spends one use of an invitation. Returns whether the invitation was open.
    pub fn redeem(&self, secret: &[u8]) -> bool {
        let secret = blake3::hash(secret);
        let mut open = self.0.lock();
        let is_open = |i: &&mut OpenInvitation| i.until > Instant::now() && i.uses > 0;
        let found = open.iter_mut().filter(is_open).find(|i| i.secret == secret);
        found.map(|invitation| invitation.uses -= 1).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_invalid_text_is_refused() {
        let invitation = Invitation {
            store_token: "tpj1.x".into(),
            addr: "10.0.0.1:7440".parse().unwrap(),
            domain: "a".parse().unwrap(),
            secret: [7; 32],
        };
        let text = invitation.encode();
        let decoded = Invitation::decode(&format!(" {text}\n")).unwrap();
        assert_eq!(decoded, invitation);
        for bad in ["", PREFIX, "tph1.????", &text[1..], &text[..text.len() - 4]] {
            assert!(Invitation::decode(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn invitation_is_used_up() {
        let open = OpenInvitations::default();
        let secret = open.open(Duration::from_secs(60), 2).unwrap();
        assert!(!open.redeem(&[0; 32]));
        assert!(open.redeem(&secret) && open.redeem(&secret));
        assert!(!open.redeem(&secret));
        let late = open.open(Duration::ZERO, 1).unwrap();
        assert!(!open.redeem(&late));
    }
}
