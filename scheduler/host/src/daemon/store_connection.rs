//! Connects a starting daemon to its store: a node in this process, or the nodes of `--store`.
//! `startup.rs` calls [`StoreConnection::open`], which waits until the store answers.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::{DomainId, DomainKey, ErrorKind};
use tidepool_startup::address::{Address, resolve_all, resolve_any};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_node::{HostIssuer, Node, NodeConfig, Role, StoreError, StoreSecret};

use super::renewal::{CertificateFiles, Renewal, Source, check_certificate};
use super::unused_store::{is_store_unused, set_store_aside};
use super::waiting::wait_for;
use crate::config::Config;
use crate::error::{HostError, Result};
use crate::membership::certificate::HostCertificate;
use crate::membership::invitation::Invitation;
use crate::membership::spot_token::SpotToken;
use crate::state::affiliation::{STORE_FILE, check_store};
use crate::state::domain_key;
use crate::state::limits::{Limits, Machine};
use crate::state::state_dir::StateDir;
use crate::state::synced_file::write_synced;

/// The store as this host uses it.
pub(super) struct StoreConnection {
    pub(super) client: Client,
    pub(super) certificate: Arc<HostCertificate>,
    /// Absent if the store runs elsewhere, and this host lacks its secret.
    pub(super) operator: Option<Client>,
    pub(super) node: Option<Node>,
}

pub(super) const KEY_FILE: &str = "domain.key";
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

impl StoreConnection {
    /// Connects to the store of the options, or starts a node in this process. Also returns the
    /// domain key, which a new member gets from the host that invited it.
    pub(super) async fn open(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listener: Option<&TcpListener>,
        spot_token: Option<SpotToken>,
    ) -> Result<(Self, DomainKey)> {
        // The same port as the API, by UDP.
        let shared = listener.and_then(|listener| listener.local_addr().ok());
        let listen = config.store_listen.or(shared);
        if !config.store.is_empty() && config.upkeep.retention.is_some() {
            return Err(HostError::invalid(
                "--retention is for an embedded store; with --store, give it to tidepool-store",
            ));
        }
        if let Some(token) = spot_token {
            return Self::open_with_token(config, domain, state, token).await;
        }
        let separate = match (&config.store_secret, &config.store_identity) {
            _ if config.store.is_empty() => None,
            (Some(file), _) => Some(Self::connect_with_secret(config, domain, file).await?),
            (None, Some(dir)) => Some(Self::connect(config, domain, dir, state).await?),
            (None, None) => None,
        };
        match (&separate, &config.join) {
            (Some(store), _) => leave_for_separate_store(config, state, &store.client).await?,
            (None, Some(token)) => leave_for_cluster(config, token, state, listen).await?,
            (None, None) => {}
        }
        let key_file = state.root().join(KEY_FILE);
        if let Some(given) = &config.domain_key {
            domain_key::install(given, &key_file)?;
        }
        // A host that has the key has joined before, and ignores the token.
        let invitation = config.join.as_deref().filter(|_| !key_file.exists());
        let invitation = invitation.map(Invitation::decode).transpose()?;
        if let Some(invitation) = &invitation {
            invitation.check_domain(domain)?;
            let subject = format!("the inviting host at {}", invitation.addr);
            wait_for(&subject, || invitation.probe_host()).await?;
        }
        let store = match separate {
            Some(store) => store,
            None => Self::start_node(config, domain, state, listen, invitation.as_ref()).await?,
        };
        if let Some(invitation) = &invitation {
            let key = invitation.fetch_key(store.certificate.clone()).await?;
            write_synced(&key_file, &key, 0o600)?;
        }
        store.wait_for_majority().await?;
        Ok((store, domain_key::load_or_create(&key_file)?))
    }

    /// Connects a spot host to its store. Nothing renews the certificate of its token.
    async fn open_with_token(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        token: SpotToken,
    ) -> Result<(Self, DomainKey)> {
        check_certificate(&token.identity, domain)?;
        let client = connect_by_names(&config.store, &token.identity).await?;
        leave_for_separate_store(config, state, &client).await?;
        let key_file = state.root().join(KEY_FILE);
        domain_key::keep(&token.domain_key, "the key in the token", &key_file)?;
        let store = Self {
            certificate: HostCertificate::new(token.identity)?,
            client,
            operator: None,
            node: None,
        };
        store.wait_for_majority().await?;
        Ok((store, DomainKey::new(token.domain_key)))
    }

    /// Connects to the store of the options with the certificate in `dir`.
    async fn connect(
        config: &Config,
        domain: &DomainId,
        dir: &Path,
        state: &StateDir,
    ) -> Result<Self> {
        let (files, identity) = CertificateFiles::open(dir, state.root())?;
        check_certificate(&identity, domain)?;
        let client = connect_by_names(&config.store, &identity).await?;
        Ok(Self {
            certificate: keep_renewed(identity, &client, domain, Source::Files(files))?,
            client,
            operator: None,
            node: None,
        })
    }

    /// Connects to the store of the options with certificates that this host signs itself.
    async fn connect_with_secret(config: &Config, domain: &DomainId, file: &Path) -> Result<Self> {
        let failed = |e| describe_failure("--store-secret", &e as &StoreError);
        let secret = StoreSecret::read(file).map_err(failed)?;
        let issuer = HostIssuer::of_secret(secret, config.certificate_lifetime);
        let identity = issuer.issue(Role::Host(domain.clone())).map_err(failed)?;
        let client = connect_by_names(&config.store, &identity).await?;
        let operator = issuer.issue(Role::Operator).map_err(failed)?;
        let operator = connect_by_names(&config.store, &operator).await?;
        let source = Source::Authority {
            issuer,
            operator: operator.clone(),
        };
        Ok(Self {
            certificate: keep_renewed(identity, &client, domain, source)?,
            client,
            operator: Some(operator),
            node: None,
        })
    }

    /// Starts a store node in this process. With an invitation, a new node joins the cluster of the
    /// inviting host.
    async fn start_node(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listen: Option<SocketAddr>,
        invitation: Option<&Invitation>,
    ) -> Result<Self> {
        let embedded = NodeConfig::embedded(state.store());
        let limits = Limits::choose(&config.limits, Machine::read(state.root())?, true);
        let node = NodeConfig {
            upkeep: config.upkeep.clone(),
            kept_bytes: Some(limits.count_reserved_disk()),
            listen: listen.unwrap_or(embedded.listen),
            domain: domain.clone(),
            certificate_lifetime: config.certificate_lifetime,
            ..embedded
        };
        if let Some(invitation) = invitation {
            let joined = Node::join(&node, &invitation.store_token).await;
            joined.map_err(|e| describe_failure("joining the store", &e))?;
        }
        let node = Node::start(node).await;
        let node = node.map_err(|e| describe_failure("starting the store", &e))?;
        let addrs = vec![node.local_addr()];
        let identity = node.client_identity();
        let issuer = node.host_issuer();
        let operator = issuer.issue(Role::Operator);
        let operator = operator.map_err(|e| describe_failure("the store's certificate", &e))?;
        let client = Client::connect(ClientConfig::new(addrs.clone(), identity.clone())).await?;
        let operator = Client::new(ClientConfig::new(addrs, operator))?;
        let source = Source::Authority {
            issuer,
            operator: operator.clone(),
        };
        Ok(Self {
            certificate: keep_renewed(identity, &client, domain, source)?,
            client,
            operator: Some(operator),
            node: Some(node),
        })
    }

    /// Waits until the store answers for each shard with sandboxes.
    async fn wait_for_majority(&self) -> Result<()> {
        let last = tidepool_proto::SandboxId([u8::MAX; 16]);
        let read = || async { Ok(self.client.sandboxes_between(last, last).await.map(drop)?) };
        let own_failure = async {
            match &self.node {
                Some(node) => node.failed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            done = wait_for("a majority of the store's nodes", read) => done,
            e = own_failure => Err(describe_failure("starting the store", &e)),
        }
    }
}

/// Waits for a separate store. The client follows its names to new addresses.
async fn connect_by_names(names: &[Address], identity: &ClientIdentity) -> Result<Client> {
    let connect = || async {
        // A name may appear only when its machine has started.
        let addrs = resolve_any(names).await;
        let addrs = addrs.map_err(|e| HostError::new(ErrorKind::Unavailable, e.to_string()))?;
        Ok(Client::connect(ClientConfig::new(addrs, identity.clone())).await?)
    };
    let listed: Vec<_> = names.iter().map(ToString::to_string).collect();
    let client = wait_for(&format!("the store at {}", listed.join(", ")), connect).await?;
    let (following, names) = (client.clone(), names.to_vec());
    tasks::spawn(async move {
        loop {
            tokio::time::sleep(LOOKUP_INTERVAL).await;
            following.suggest_addresses(resolve_all(&names).await);
        }
    });
    Ok(client)
}

/// Starts the renewal of the certificate that `client` shows.
fn keep_renewed(
    identity: ClientIdentity,
    client: &Client,
    domain: &DomainId,
    source: Source,
) -> Result<Arc<HostCertificate>> {
    let certificate = HostCertificate::new(identity)?;
    let renewal = Renewal {
        certificate: certificate.clone(),
        client: client.clone(),
        domain: domain.clone(),
    };
    tasks::spawn(renewal.run(source));
    Ok(certificate)
}

/// Sets the host's own store aside if it is unused and the token is not of its cluster.
async fn leave_for_cluster(
    config: &Config,
    token: &str,
    state: &StateDir,
    listen: Option<SocketAddr>,
) -> Result<()> {
    if !state.root().join(KEY_FILE).exists() || !state.store().exists() {
        return Ok(());
    }
    let invitation = Invitation::decode(token);
    if let Ok(invitation) = &invitation {
        // On the directory of a node, this only compares the clusters.
        let own = NodeConfig::embedded(state.store());
        match Node::join(&own, &invitation.store_token).await {
            Ok(_) => return Ok(()),
            Err(StoreError::Config(_)) => {}
            Err(e) => return Err(describe_failure("opening this host's store", &e)),
        }
    }
    match (invitation, is_store_unused(state, config, listen).await?) {
        (Ok(_), true) => set_store_aside(state, &[KEY_FILE]),
        (Ok(_), false) => Err(HostError::conflict(format!(
            "the token is of another cluster, and the store in {} has images, sandboxes, teams, \
             retention rules or other nodes; to keep them, start without the token; to join, use \
             another state directory",
            state.root().display()
        ))),
        (Err(e), true) => Err(e),
        (Err(e), false) => {
            // The host may have joined with a token of an older version.
            tracing::warn!(error = %e, "ignoring the token, this host's store is in use");
            Ok(())
        }
    }
}

/// Sets the host's own store aside if it is unused and the host still belongs to it.
async fn leave_for_separate_store(
    config: &Config,
    state: &StateDir,
    separate: &Client,
) -> Result<()> {
    if !state.store().exists() || !state.root().join(STORE_FILE).exists() {
        return Ok(());
    }
    let fits = check_store(state.root(), &separate.topology().await?.cluster);
    let listen = config.store_listen.or(config.listen);
    if fits.is_ok() || !is_store_unused(state, config, listen).await? {
        return fits;
    }
    // Without a token the key stays: the operator may have put the domain's there.
    let key = (config.join.is_some() || config.domain_key.is_some()).then_some(KEY_FILE);
    set_store_aside(state, key.as_slice())
}

fn describe_failure(doing: &str, e: &dyn std::error::Error) -> HostError {
    HostError::failed(format!("{doing}: {e}"))
}
