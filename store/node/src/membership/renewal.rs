//! Renews this node's certificate while it runs. `Node::start` spawns [`Renewal::run`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use tidepool_basics::tasks;
use tidepool_proto::certificates::Validity;
use tidepool_proto::wire::PEER_ALPN;
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_client::{ClientIdentity, transport};

use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::error::StoreError;
use crate::membership::caller::Role;
use crate::membership::pki::{CLIENT_LIFETIME, NODE_LIFETIME, Pki};
use crate::membership::secret::StoreSecret;
use crate::replication::driver::now_ms;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Signs the certificates of a host that embeds a node, or has the store's secret.
#[derive(Clone)]
pub struct HostIssuer {
    pki: Pki,
    lifetime: Duration,
}

impl HostIssuer {
    pub(crate) fn new(cfg: &NodeConfig, pki: &Pki) -> Self {
        Self {
            pki: pki.clone(),
            lifetime: cfg.certificate_lifetime.unwrap_or(CLIENT_LIFETIME),
        }
    }

    pub fn of_secret(secret: StoreSecret, lifetime: Option<Duration>) -> Self {
        Self {
            pki: secret.0,
            lifetime: lifetime.unwrap_or(CLIENT_LIFETIME),
        }
    }

    pub fn issue(&self, role: Role) -> Result<ClientIdentity, StoreError> {
        self.pki.issue_renewable(&role, "client", self.lifetime)
    }
}

pub(crate) struct Renewal {
    pki: Pki,
    data: PathBuf,
    lifetime: Duration,
    is_on_loopback: bool,
    endpoint: Endpoint,
}

impl Renewal {
    pub(crate) fn new(cfg: &NodeConfig, pki: &Pki, endpoint: &Endpoint) -> Self {
        Self {
            pki: pki.clone(),
            data: cfg.data_dir.clone(),
            lifetime: cfg.certificate_lifetime.unwrap_or(NODE_LIFETIME),
            is_on_loopback: cfg.listen.ip().is_loopback(),
            endpoint: endpoint.clone(),
        }
    }

    /// Runs until the task is aborted.
    pub(crate) async fn run(mut self, context: Arc<NodeContext>) {
        loop {
            let pause = self.renew_if_due(&context).await.unwrap_or_else(|e| {
                tracing::error!(error = %e, "cannot renew this node's certificate");
                RETRY_PAUSE
            });
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the time until the next check.
    async fn renew_if_due(&mut self, context: &NodeContext) -> Result<Duration, StoreError> {
        let validity = self.read_validity()?;
        if !validity.is_due(now_ms()) && validity.lifetime() <= self.lifetime {
            return Ok(validity.check_interval());
        }
        let mut pki = self.pki.clone();
        pki.renew_node(context.node_id, self.lifetime)?;
        let server = pki.server_config(self.is_on_loopback)?;
        self.endpoint.set_server_config(Some(server));
        context.peers.replace_tls(peer_tls_config(&pki)?);
        let replaced = context.client.replace_identity(&pki.node_identity());
        replaced.map_err(|e| StoreError::Pki(e.to_string()))?;
        self.pki = pki.clone();
        tracing::info!("renewed this node's certificate");
        let data = self.data.clone();
        // The next start signs a new one if this one is not saved.
        if let Ok(Err(e)) = tasks::spawn_blocking(move || pki.save_node(&data)).await {
            tracing::warn!(error = %e, "cannot save this node's certificate");
        }
        Ok(self.read_validity()?.check_interval())
    }

    fn read_validity(&self) -> Result<Validity, StoreError> {
        let facts = CertificateFacts::from_pem(&self.pki.node_identity().cert);
        Ok(facts.map_err(|e| StoreError::Pki(e.to_string()))?.validity)
    }
}

/// Configures connections from this node to other nodes.
pub(crate) fn peer_tls_config(pki: &Pki) -> Result<quinn::ClientConfig, StoreError> {
    let mut tls = tidepool_store_client::tls_config(&pki.node_identity(), PEER_ALPN)
        .map_err(StoreError::Pki)?;
    tls.transport_config(transport::peer());
    Ok(tls)
}
