//! The parts that all requests share, and the secrets that admit them.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Instant;

use axum::http::HeaderMap;
use tidepool_host_client::{HostClient, calls};
use tidepool_proto::Epoch;
use tidepool_proto::api::Annotation;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::durable_ports::DurablePorts;
use crate::error::{Code, Result};
use crate::host::Host;
use crate::record::Record;
use crate::signers::Signers;

/// The version of E2B's services that the gateway matches. The SDKs refuse newer features.
pub(crate) const ENVD_VERSION: &str = "0.6.4";

pub struct GatewayConfig {
    /// The socket of the host's API.
    pub socket: PathBuf,
    /// The key that clients must send. The access tokens of sandboxes derive from it.
    pub api_key: String,
    /// A server in a sandbox has the name `PORT-ID.DOMAIN`.
    pub domain: String,
    /// For sandboxes whose metadata does not choose.
    pub durable_ports: DurablePorts,
}

pub(crate) struct Gateway {
    pub(crate) host: Host,
    pub(crate) domain: String,
    pub(crate) durable_ports: DurablePorts,
    pub(crate) signers: Signers,
    /// The last turns of [`crate::commit::CommitGroup`]s.
    pub(crate) turns: NamedLocks<Option<(Instant, Epoch)>>,
    api_key: String,
    /// The locks of [`Self::lock_input`], by process.
    inputs: NamedLocks<()>,
}

/// Locks that exist while anybody uses them.
#[derive(Default)]
pub(crate) struct NamedLocks<T>(parking_lot::Mutex<HashMap<String, Weak<Mutex<T>>>>);

impl<T: Default> NamedLocks<T> {
    pub(crate) fn share(&self, name: String) -> Arc<Mutex<T>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name, Arc::downgrade(&lock));
        lock
    }
}

impl Gateway {
    pub(crate) fn new(
        GatewayConfig {
            socket,
            api_key,
            domain,
            durable_ports,
        }: GatewayConfig,
    ) -> Self {
        Self {
            host: Host(HostClient::on_socket(socket)),
            domain,
            durable_ports,
            signers: Signers::default(),
            turns: NamedLocks::default(),
            api_key,
            inputs: Default::default(),
        }
    }

    pub(crate) fn check_api_key(&self, headers: &HeaderMap) -> Result<()> {
        check_secret(headers, "X-API-Key", &self.api_key)
    }

    pub(crate) fn check_access_token(&self, headers: &HeaderMap, id: &str) -> Result<()> {
        check_secret(headers, "X-Access-Token", &self.derive_access_token(id))
    }

    /// Derives the secret that gives access to one sandbox.
    pub(crate) fn derive_access_token(&self, id: &str) -> String {
        self.derive_secret("tidepool v1 e2b access token", id)
    }

    /// Derives the secret that gives access to the private ports of one sandbox.
    pub(crate) fn derive_traffic_token(&self, id: &str) -> String {
        self.derive_secret("tidepool v1 e2b traffic token", id)
    }

    /// Derives the id of a new sandbox from a client's idempotency key. Ids must not be guessed:
    /// they lead to a sandbox's ports.
    pub(crate) fn derive_id(&self, key: &str) -> String {
        format!(
            "e2b{:.20}",
            self.derive_secret("tidepool v1 e2b sandbox id", key)
        )
    }

    pub(crate) fn derive_secret(&self, purpose: &str, text: &str) -> String {
        let key = blake3::derive_key(purpose, self.api_key.as_bytes());
        blake3::keyed_hash(&key, text.as_bytes()).to_string()
    }

    /// Lists all sandboxes and snapshots with their ids, newest first.
    pub(crate) async fn list_records(&self) -> Result<Vec<(String, Record)>> {
        let annotations = self.host.ask(calls::list_annotations()).await?;
        let decode = |a: Annotation| Some((a.sandbox, Record::decode(&a.text)?));
        let mut all: Vec<_> = annotations.into_iter().filter_map(decode).collect();
        all.sort_by(|(a, of_a), (b, of_b)| (of_b.started_ms, b).cmp(&(of_a.started_ms, a)));
        Ok(all)
    }

    /// Locks the input of a process, since two senders would choose the same offset. Between
    /// gateways init finds such a collision, unless both send the same bytes.
    pub(crate) async fn lock_input(&self, process: String) -> OwnedMutexGuard<()> {
        self.inputs.share(process).lock_owned().await
    }
}

pub(crate) fn find_header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn check_secret(headers: &HeaderMap, name: &str, expected: &str) -> Result<()> {
    if find_header(headers, name).is_some_and(|sent| is_same_secret(sent, expected)) {
        return Ok(());
    }
    Err(Code::Unauthenticated.because(format!("the header {name} is missing or wrong")))
}

/// Compares in a time that tells nothing about the secret.
pub(crate) fn is_same_secret(a: &str, b: &str) -> bool {
    blake3::hash(a.as_bytes()) == blake3::hash(b.as_bytes())
}
