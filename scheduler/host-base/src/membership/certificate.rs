//! This host's certificate, which changes while the daemon runs.
//!
//! `daemon/renewal.rs` replaces it. Each new connection to or from another host takes the present
//! one.

use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_host_client::Certificate;
use tidepool_proto::certificates::Validity;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_client::host_tls::server_config;
use tokio_rustls::TlsAcceptor;

use crate::error::{HostError, Result};

/// One certificate, prepared for both sides of TLS.
pub struct LoadedCertificate {
    pub identity: ClientIdentity,
    pub validity: Validity,
    pub(crate) calling: Certificate,
    pub(crate) accepting: TlsAcceptor,
}

impl LoadedCertificate {
    pub fn load(identity: ClientIdentity) -> Result<Self> {
        let unusable = |e: String| HostError::failed(format!("the certificate of this host: {e}"));
        let facts = CertificateFacts::from_pem(&identity.cert);
        Ok(Self {
            validity: facts.map_err(|e| unusable(e.to_string()))?.validity,
            calling: Certificate::of(&identity).map_err(HostError::caused_by)?,
            accepting: TlsAcceptor::from(server_config(&identity).map_err(unusable)?),
            identity,
        })
    }
}

pub struct HostCertificate {
    present: Mutex<Arc<LoadedCertificate>>,
    /// The reason why the last renewal failed, until one succeeds.
    failure: Mutex<Option<String>>,
}

impl HostCertificate {
    pub fn new(identity: ClientIdentity) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            present: Mutex::new(Arc::new(LoadedCertificate::load(identity)?)),
            failure: Mutex::default(),
        }))
    }

    pub fn get(&self) -> Arc<LoadedCertificate> {
        self.present.lock().clone()
    }

    pub fn replace(&self, certificate: LoadedCertificate) {
        *self.present.lock() = Arc::new(certificate);
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }
}
