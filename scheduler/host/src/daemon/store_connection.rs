//! Connects a starting daemon to its store: a node in this process, or the nodes of `--store`.
//! `startup.rs` calls [`StoreConnection::open`].

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use tidepool_proto::{DomainId, DomainKey};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_node::{Node, NodeConfig, Role, role_of_identity};

use crate::config::Config;
use crate::error::{HostError, Result};
use crate::membership::invitation::Invitation;
use crate::state::domain_key;
use crate::state::state_dir::StateDir;
use crate::state::synced_file::write_synced;

/// The store as this host uses it.
pub(super) struct StoreConnection {
    pub(super) client: Client,
    pub(super) identity: ClientIdentity,
    /// This and `node` are absent if the store runs elsewhere.
    pub(super) operator: Option<Client>,
    pub(super) node: Option<Node>,
}

/// The lifetime of the operator certificate for the embedded store. Each start makes a new one.
const OPERATOR_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

impl StoreConnection {
    /// Connects to the store of the options, or starts a node in this process. Also returns the
    /// domain key, which a new member gets from the host that invited it.
    pub(super) async fn open(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listener: Option<&TcpListener>,
    ) -> Result<(Self, DomainKey)> {
        let key_file = state.root().join("domain.key");
        // A host that has the key has joined before, and ignores the token.
        let invitation = config.join.as_deref().filter(|_| !key_file.exists());
        let invitation = invitation.map(Invitation::decode).transpose()?;
        if let Some(invitation) = &invitation {
            invitation.check_domain(domain)?;
        }
        let elsewhere = config.store_identity.as_ref();
        let store = match elsewhere.filter(|_| !config.store.is_empty()) {
            Some(identity) => Self::connect(config, domain, identity).await?,
            None => Self::start_node(config, domain, state, listener, invitation.as_ref()).await?,
        };
        if let Some(invitation) = &invitation {
            let key = invitation.fetch_key(&store.identity).await?;
            write_synced(&key_file, &key, 0o600)?;
        }
        Ok((store, domain_key::load_or_create(&key_file)?))
    }

    /// Connects to the store of the options with the certificate in `identity`.
    async fn connect(config: &Config, domain: &DomainId, identity: &Path) -> Result<Self> {
        let identity = ClientIdentity::load(identity);
        let identity = identity.map_err(|e| describe_failure("the store's certificate", &e))?;
        check_certificate(&identity, domain)?;
        let client = ClientConfig::new(config.store.clone(), identity.clone());
        Ok(Self {
            client: Client::connect(client).await?,
            identity,
            operator: None,
            node: None,
        })
    }

    /// Starts a store node in this process. With an invitation, a new node joins the cluster of the
    /// inviting host.
    async fn start_node(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listener: Option<&TcpListener>,
        invitation: Option<&Invitation>,
    ) -> Result<Self> {
        let embedded = NodeConfig::embedded(state.store());
        // The same port as the API, by UDP.
        let shared = listener.and_then(|listener| listener.local_addr().ok());
        let listen = config.store_listen.or(shared).unwrap_or(embedded.listen);
        let node = NodeConfig {
            listen,
            domain: domain.clone(),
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
        let operator = node.issue(Role::Operator, OPERATOR_LIFETIME);
        let operator = operator.map_err(|e| describe_failure("the store's certificate", &e))?;
        Ok(Self {
            client: Client::connect(ClientConfig::new(addrs.clone(), identity.clone())).await?,
            identity,
            operator: Some(Client::new(ClientConfig::new(addrs, operator))?),
            node: Some(node),
        })
    }
}

fn describe_failure(doing: &str, e: &dyn std::error::Error) -> HostError {
    HostError::failed(format!("{doing}: {e}"))
}

/// Checks that a certificate is for a host of the domain. With another one, the store would show
/// other sandboxes, or none.
fn check_certificate(identity: &ClientIdentity, domain: &DomainId) -> Result<()> {
    match role_of_identity(identity) {
        Ok(Role::Host(of)) if of == *domain => Ok(()),
        Ok(Role::Host(of)) => Err(HostError::invalid(format!(
            "the store's certificate is for a host of domain {of}, not {domain}; start with \
             --domain {of}, or issue another one"
        ))),
        Ok(role) => Err(HostError::invalid(format!(
            "the store's certificate has the role {}; a daemon needs one with the role host",
            role.name()
        ))),
        Err(e) => Err(HostError::invalid(format!("the store's certificate: {e}"))),
    }
}
