//! The parts that all requests share, and the secrets that admit them.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use futures::future::BoxFuture;
use tidepool_basics::keyed_locks::KeyedLocks;
use tidepool_host_client::{ACTOR, HostClient, Retry, TEAM, TOKEN_ID};
use tidepool_proto::Epoch;
use tidepool_proto::api::teams::TokenInfo;
use tidepool_proto::api::{Annotation, ApiError};
use tidepool_proto::teams::{SEPARATOR, Token, qualify};
use tokio::sync::OwnedMutexGuard;

use crate::durable_ports::DurablePorts;
use crate::error::{Code, Error, Result};
use crate::host::{Host, generate_id};
use crate::index::Directory;
use crate::record::Record;
use crate::signers::Signers;

/// The version of E2B's services that the gateway matches. The SDKs refuse newer features.
pub(crate) const ENVD_VERSION: &str = "0.6.4";

/// The claim of a request to a team's token.
pub enum Credential {
    Token(Token),
    /// The caller has shown a secret that it got with this token. `is_charged` counts the request.
    Proven {
        id: String,
        is_charged: bool,
    },
}

type TokenCheck =
    dyn Fn(Credential) -> BoxFuture<'static, Result<TokenInfo, ApiError>> + Send + Sync;

pub struct GatewayConfig {
    /// The socket of the host's API.
    pub socket: PathBuf,
    /// The key of clients without a team. The access tokens of their sandboxes derive from it.
    pub api_key: String,
    /// Those of teams derive from this one, which only the hosts know.
    pub teams_key: String,
    pub check_token: Box<TokenCheck>,
    pub directory: Arc<dyn Directory>,
    /// A server in a sandbox has the name `PORT-ID.DOMAIN`.
    pub domain: String,
    /// For sandboxes whose metadata does not choose.
    pub durable_ports: DurablePorts,
}

/// The gateway as it acts for one caller.
pub(crate) struct Gateway {
    pub(crate) host: Host,
    team: Option<String>,
    token: Option<TokenInfo>,
    common: Arc<Common>,
}

pub(crate) struct Common {
    pub(crate) config: GatewayConfig,
    pub(crate) signers: Signers,
    /// The last turns of [`crate::commit::CommitGroup`]s.
    pub(crate) turns: KeyedLocks<Option<(Instant, Epoch)>>,
    /// The locks of [`Gateway::lock_input`], by process.
    inputs: KeyedLocks,
}

impl Deref for Gateway {
    type Target = Common;

    fn deref(&self) -> &Common {
        &self.common
    }
}

impl Gateway {
    /// Makes the gateway for holders of the API key.
    pub(crate) fn new(config: GatewayConfig) -> Self {
        Self {
            host: Host(HostClient::on_socket(&config.socket)),
            team: None,
            token: None,
            common: Arc::new(Common {
                config,
                signers: Signers::default(),
                turns: KeyedLocks::default(),
                inputs: KeyedLocks::default(),
            }),
        }
    }

    pub(crate) fn is_api_key(&self, key: &str) -> bool {
        is_same_secret(key, &self.config.api_key)
    }

    /// Returns a gateway whose requests the host confines to a team.
    pub(crate) fn act_for(&self, team: &str, token: Option<TokenInfo>) -> Arc<Self> {
        Arc::new(self.confine(team, token))
    }

    fn confine(&self, team: &str, token: Option<TokenInfo>) -> Self {
        let mut client = HostClient::on_socket(&self.config.socket).with_header(TEAM, team);
        if let Some(token) = &token {
            client = client.with_header(ACTOR, &token.name_actor());
        }
        Self {
            host: Host(client),
            team: Some(team.to_owned()),
            token,
            common: self.common.clone(),
        }
    }

    pub(crate) async fn admit(&self, shown: Credential) -> Result<Arc<Self>> {
        // Streams come with such a proof. Work of the control API, such as a build, must finish.
        let ends_with_token = matches!(shown, Credential::Proven { .. });
        let token = (self.config.check_token)(shown).await?;
        let mut gateway = self.confine(&token.team, Some(token.clone()));
        if ends_with_token {
            gateway.host.0 = gateway.host.0.with_header(TOKEN_ID, &token.id);
        }
        Ok(Arc::new(gateway))
    }

    pub(crate) fn team(&self) -> Option<&str> {
        self.team.as_deref()
    }

    /// Returns the id of the caller's token, or an empty text.
    pub(crate) fn token_id(&self) -> &str {
        self.token.as_ref().map_or("", |token| &token.id)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.read_only)
    }

    pub(crate) fn check_right_to_write(&self) -> Result<()> {
        if self.is_read_only() {
            return Err(Code::Denied.because("this token is read-only"));
        }
        Ok(())
    }

    /// Derives the secret that gives the caller access to one sandbox.
    pub(crate) fn derive_access_token(&self, id: &str) -> String {
        self.derive_access_token_of(self.team().map(|team| (team, self.token_id())), id)
    }

    /// `member` is a team and the id of a token, with which the access ends.
    pub(crate) fn derive_access_token_of(&self, member: Option<(&str, &str)>, id: &str) -> String {
        let purpose = "tidepool v1 e2b access token";
        let Some((team, token_id)) = member else {
            return self.derive_secret_of(None, purpose, id);
        };
        let secret = self.derive_secret_of(Some(team), purpose, &format!("{token_id}.{id}"));
        format!("{token_id}.{secret}")
    }

    /// Makes up the id of a sandbox. It ends with the team, which requests for its ports lack.
    pub(crate) fn generate_id(&self) -> String {
        generate_id() + self.team().unwrap_or("")
    }

    /// Derives the secret that gives access to the private ports of one sandbox.
    pub(crate) fn derive_traffic_token(&self, id: &str) -> String {
        self.derive_secret("tidepool v1 e2b traffic token", id)
    }

    /// Derives the traffic token of a team's sandbox with public ports. It opens only the contexts
    /// of the sandbox's interpreter, and ends with the member's token.
    pub(crate) fn derive_contexts_token(&self, token_id: &str, id: &str) -> String {
        let text = format!("{token_id}.{id}");
        let secret = self.derive_secret("tidepool v1 e2b contexts token", &text);
        format!("{token_id}.{secret}")
    }

    /// Derives the id of a new sandbox from a client's idempotency key. Ids must not be guessed:
    /// they lead to a sandbox's ports.
    pub(crate) fn derive_id(&self, key: &str) -> String {
        format!(
            "e2b{:.20}{}",
            self.derive_secret("tidepool v1 e2b sandbox id", key),
            self.team().unwrap_or("")
        )
    }

    pub(crate) fn derive_secret(&self, purpose: &str, text: &str) -> String {
        self.derive_secret_of(self.team(), purpose, text)
    }

    pub(crate) fn derive_secret_of(&self, team: Option<&str>, purpose: &str, text: &str) -> String {
        let material = match team {
            Some(team) => &format!("{} {team}", self.config.teams_key),
            None => &self.config.api_key,
        };
        let key = blake3::derive_key(purpose, material.as_bytes());
        blake3::keyed_hash(&key, text.as_bytes()).to_string()
    }

    pub(crate) fn directory(&self) -> &dyn Directory {
        &*self.config.directory
    }

    /// Lists the ids of the caller's snapshots whose id or name is `which`.
    pub(crate) async fn look_up_snapshots(&self, which: &str) -> Result<Vec<String>> {
        loop {
            repeat_while_unavailable(|| self.directory().update_index(true)).await?;
            // Another update may have met a gap meanwhile.
            if let Some(ids) = self.directory().index().list_snapshots(self.team(), which) {
                return Ok(ids);
            }
        }
    }

    /// Lists the caller's annotations that are wanted. It reads all records of the store.
    pub(crate) async fn list_annotations(
        &self,
        is_wanted: impl Fn(&Annotation) -> bool + Sync,
    ) -> Result<Vec<Annotation>> {
        let is_wanted = &is_wanted;
        repeat_while_unavailable(|| self.directory().list_annotations(self.team(), is_wanted)).await
    }

    /// Lists the caller's wanted sandboxes and snapshots with their ids, newest first.
    pub(crate) async fn list_records(
        &self,
        is_wanted: impl Fn(&str, &Record) -> bool + Sync,
    ) -> Result<Vec<(String, Record)>> {
        let annotations = self.list_annotations(|a| {
            Record::decode(&a.text).is_some_and(|record| is_wanted(&a.sandbox, &record))
        });
        let annotations = annotations.await?;
        let decode = |a: Annotation| Some((a.sandbox, Record::decode(&a.text)?));
        let mut all: Vec<_> = annotations.into_iter().filter_map(decode).collect();
        all.sort_by(|(a, of_a), (b, of_b)| (of_b.started_ms, b).cmp(&(of_a.started_ms, a)));
        Ok(all)
    }

    /// Locks the input of a process, since two senders would choose the same offset. Between
    /// gateways init finds such a collision, unless both send the same bytes.
    pub(crate) async fn lock_input(&self, process: String) -> OwnedMutexGuard<()> {
        self.inputs
            .share(&qualify(self.team(), &process))
            .lock_owned()
            .await
    }
}

async fn repeat_while_unavailable<'a, T>(
    call: impl Fn() -> BoxFuture<'a, Result<T, ApiError>>,
) -> Result<T> {
    let mut retry = Retry::until_available();
    loop {
        let error = match call().await {
            Ok(result) => return Ok(result),
            Err(e) => Error::from(e),
        };
        if error.code != Code::Unavailable || !retry.wait_for_next().await {
            return Err(error);
        }
    }
}

pub(crate) fn find_header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Refuses the full name of a team's image, which the host would give to the API key.
pub(crate) fn check_image_name(name: &str) -> Result<&str> {
    if name.contains(SEPARATOR) {
        return Err(Code::NotFound.because(format!("there is no template \"{name:.300}\"")));
    }
    Ok(name)
}

/// Compares in a time that tells nothing about the secret.
pub(crate) fn is_same_secret(a: &str, b: &str) -> bool {
    blake3::hash(a.as_bytes()) == blake3::hash(b.as_bytes())
}
