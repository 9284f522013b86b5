//! Makes, checks and revokes tokens.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_proto::api::teams::{CreateToken, TokenInfo};
use tidepool_proto::ids::valid_label;
use tidepool_proto::teams::{TOKEN_ROWS, Token, digest_authority};
use tidepool_proto::{DomainKey, ErrorKind, ErrorReason};
use tokio_util::sync::CancellationToken;

use super::cached_rows::{CACHE_TIME, CachedRows};
use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::store::transfer::Store;

const MAX_TOKENS: usize = 10_000;
const MAX_NAME_BYTES: usize = 63;
/// A revoked token keeps its row, so that lists and refusals can tell of the revocation.
const KEEP_REVOKED_MS: u64 = 366 * 24 * 3_600_000;
const KEEP_EXPIRED_MS: u64 = 24 * 3_600_000;
const ISSUED_VERSION: u64 = 1;
pub(super) const REVOKED_VERSION: u64 = 2;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TokenRow {
    pub(super) info: TokenInfo,
    #[serde(with = "hex::serde")]
    hash: [u8; 32],
}

/// Is cancelled when its token is revoked or expires.
pub(crate) type TokenEnd = Arc<CancellationToken>;

pub struct Tokens {
    rows: CachedRows<TokenRow>,
    key: DomainKey,
    /// The certificate that vouches for the hosts, as PEM.
    authority: String,
    watched: Mutex<HashMap<String, TokenEnd>>,
}

pub fn refuse_caller(text: impl Into<String>) -> HostError {
    HostError::new(ErrorKind::Denied, text).because(ErrorReason::Unauthenticated)
}

fn refuse_unknown() -> HostError {
    refuse_caller("this cluster does not know the token; ask its operator for one")
}

pub(super) fn check_validity(info: &TokenInfo) -> Result<TokenInfo> {
    let end = match (info.revoked_ms, info.expires_ms) {
        (Some(_), _) => "was revoked",
        (_, Some(end_ms)) if end_ms <= now_ms() => "has expired",
        _ => return Ok(info.clone()),
    };
    Err(refuse_caller(format!(
        "the token {} {end}; ask an operator for another",
        info.id
    )))
}

fn can_be_forgotten(info: &TokenInfo, now_ms: u64) -> bool {
    info.revoked_ms
        .is_some_and(|ms| ms + KEEP_REVOKED_MS < now_ms)
        || info
            .expires_ms
            .is_some_and(|ms| ms + KEEP_EXPIRED_MS < now_ms)
}

impl Tokens {
    pub(super) fn start(store: Store) -> Arc<Self> {
        let tokens = Arc::new(Self {
            key: store.key.clone(),
            authority: store.client.authority().to_owned(),
            rows: CachedRows::new(store, TOKEN_ROWS),
            watched: Mutex::default(),
        });
        tasks::spawn(tokens.clone().keep_watching());
        tokens
    }

    /// The id follows from the secret, so an invented token costs the store nothing.
    fn derive_id(&self, secret: &[u8]) -> [u8; 8] {
        let hash = self.key.derive("tidepool v1 id of a token", secret);
        std::array::from_fn(|i| hash[i])
    }

    pub async fn authenticate(&self, token: &Token) -> Result<TokenInfo> {
        if self.derive_id(&token.secret) != token.id {
            return Err(refuse_unknown());
        }
        // Earlier releases left valid rows of such tokens after a restore or a refounding.
        if !token.is_of_authority(&self.authority) {
            return Err(refuse_caller(
                "the token is of another cluster, or older than a restore or a refounding of this \
                 one; ask an operator for a new token",
            ));
        }
        match self.rows.find(&hex::encode(token.id)).await? {
            Some(row) if blake3::hash(token.reveal().as_bytes()) == row.hash => {
                check_validity(&row.info)
            }
            _ => Err(refuse_unknown()),
        }
    }

    /// Checks a token again whose holder has proven itself.
    pub async fn confirm(&self, id: &str) -> Result<TokenInfo> {
        check_validity(&self.rows.find(id).await?.ok_or_else(refuse_unknown)?.info)
    }

    pub fn watch(&self, id: &str) -> TokenEnd {
        self.watched
            .lock()
            .entry(id.to_owned())
            .or_default()
            .clone()
    }

    async fn keep_watching(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CACHE_TIME).await;
            let watched = {
                let mut watched = self.watched.lock();
                watched.retain(|_, end| Arc::strong_count(end) > 1 && !end.is_cancelled());
                watched.clone()
            };
            for (id, end) in watched {
                let refusal = self.confirm(&id).await.err();
                if refusal.is_some_and(|e| e.reason == Some(ErrorReason::Unauthenticated)) {
                    end.cancel();
                }
            }
        }
    }

    /// Lists the tokens, oldest first.
    pub async fn list(&self) -> Result<Vec<TokenInfo>> {
        let mut all = Vec::from_iter(self.rows.list().await?.into_iter().map(|row| row.info));
        all.sort_by_key(|info| info.created_ms);
        Ok(all)
    }

    /// Makes a token for a team that exists.
    pub async fn issue(&self, request: CreateToken, maker: &str) -> Result<TokenInfo> {
        if !valid_label(&request.name, MAX_NAME_BYTES) {
            return Err(HostError::invalid(format!(
                "the name of a token has 1 to {MAX_NAME_BYTES} letters, digits and . _ -, and \
                 begins with a letter or digit"
            )));
        }
        if request.lifetime_s == Some(0) {
            return Err(HostError::invalid("a token lasts at least a second"));
        }
        self.make_room().await?;
        let (secret, created_ms) = (rand::random::<[u8; 20]>(), now_ms());
        let token = Token {
            id: self.derive_id(&secret),
            secret,
            authority: digest_authority(&self.authority),
        };
        let info = TokenInfo {
            id: hex::encode(token.id),
            team: request.team,
            name: request.name,
            read_only: request.read_only,
            created_ms,
            created_by: Some(maker.to_owned()),
            expires_ms: request.lifetime_s.map(|s| created_ms + u64::from(s) * 1000),
            revoked_ms: None,
            token: None,
        };
        let hash = blake3::hash(token.reveal().as_bytes()).into();
        let row = TokenRow { info, hash };
        self.rows.save(&row.info.id, ISSUED_VERSION, &row).await?;
        Ok(TokenInfo {
            token: Some(token.reveal()),
            ..row.info
        })
    }

    async fn make_room(&self) -> Result<()> {
        let all = self.list().await?;
        for old in all.iter().filter(|info| can_be_forgotten(info, now_ms())) {
            self.rows.remove(&old.id).await?;
        }
        if all.iter().flat_map(check_validity).count() >= MAX_TOKENS {
            return Err(HostError::conflict(format!(
                "a domain has at most {MAX_TOKENS} valid tokens; revoke one"
            )));
        }
        Ok(())
    }

    /// Revokes a token. Hosts may admit it for another [`CACHE_TIME`].
    pub async fn revoke(&self, id: &str) -> Result<TokenInfo> {
        // The text may be a whole token, so the error leaves it out.
        let absent = || HostError::not_found("no token has this id; see `tidepool token list`");
        hex::decode_to_slice(id, &mut [0; 8]).map_err(|_| absent())?;
        let mut row = Arc::unwrap_or_clone(self.rows.find(id).await?.ok_or_else(absent)?);
        row.info.revoked_ms.get_or_insert(now_ms());
        match self.rows.save(id, REVOKED_VERSION, &row).await {
            // It is revoked already.
            Err(e) if e.kind == ErrorKind::Conflict => {}
            // A full store still takes removals.
            Err(e) if e.kind == ErrorKind::Unavailable => self.rows.remove(id).await?,
            saved => saved?,
        }
        Ok(row.info)
    }
}
