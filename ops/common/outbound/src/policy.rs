//! The proxies and the root certificates of a host, and HTTP clients that use them.

use std::path::PathBuf;
use std::sync::Arc;

use http::Uri;
use hyper_util::client::proxy::matcher::Intercept;
use ipnet::Ipv4Net;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tidepool_basics::tls::crypto_provider;
use tidepool_proto::addresses::Reach;

use crate::address_guard::{AddressGuard, confine};
use crate::proxies::Proxies;

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read {path}: {cause}")]
    Unreadable {
        path: PathBuf,
        cause: std::io::Error,
    },
    #[error("{path} holds no usable certificate in PEM: {reason}")]
    Invalid { path: PathBuf, reason: String },
}

/// The default has no proxy, and only the machine's root certificates.
#[derive(Debug, Clone)]
pub struct Outbound {
    proxies: Arc<Proxies>,
    private_roots: Arc<RootCertStore>,
    private_ranges: Arc<[Ipv4Net]>,
}

impl Default for Outbound {
    fn default() -> Self {
        Self {
            proxies: Arc::new(Proxies::read(|_| None)),
            private_roots: Arc::new(RootCertStore::empty()),
            private_ranges: Arc::default(),
        }
    }
}

impl Outbound {
    /// Reads `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, in upper or lower case.
    pub fn from_env() -> Self {
        Self {
            proxies: Arc::new(Proxies::read(|name| std::env::var(name).ok())),
            ..Self::default()
        }
    }

    /// Returns a policy that also trusts all certificates in these PEM files.
    pub fn with_roots(&self, files: &[PathBuf]) -> Result<Self, CertificateError> {
        let mut extended = self.clone();
        let roots = Arc::make_mut(&mut extended.private_roots);
        for path in files {
            let unreadable = |cause| CertificateError::Unreadable {
                path: path.clone(),
                cause,
            };
            let invalid = |reason| CertificateError::Invalid {
                path: path.clone(),
                reason,
            };
            let bytes = std::fs::read(path).map_err(unreadable)?;
            // The comments between certificates may have any encoding.
            let (pem, ..) = encoding_rs::UTF_8.decode(&bytes);
            let known = roots.len();
            for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                let root = root.map_err(|e| invalid(e.to_string()))?;
                roots.add(root).map_err(|e| invalid(e.to_string()))?;
            }
            if roots.len() == known {
                return Err(invalid("no line says BEGIN CERTIFICATE".into()));
            }
        }
        Ok(extended)
    }

    /// Returns a policy for which these ranges are private too.
    pub fn with_private_ranges(self, ranges: &[Ipv4Net]) -> Self {
        Self {
            private_ranges: ranges.into(),
            ..self
        }
    }

    pub fn choose_proxy(&self, url: &Uri) -> Option<Intercept> {
        self.proxies.choose(url)
    }

    /// Reads the machine's root certificates, so it blocks.
    pub fn build_tls_config(&self) -> ClientConfig {
        let mut roots = RootCertStore::clone(&self.private_roots);
        let native = rustls_native_certs::load_native_certs();
        roots.add_parsable_certificates(native.certs);
        if roots.is_empty() {
            tracing::warn!(errors = ?native.errors, "no root certificates, install ca-certificates");
        }
        ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("ring has the default versions of TLS")
            .with_root_certificates(roots)
            .with_no_client_auth()
    }

    /// Begins a client with this policy. It blocks like [`Self::build_tls_config`].
    pub fn prepare_client(&self) -> reqwest::ClientBuilder {
        let proxies = self.proxies.clone();
        reqwest::Client::builder()
            .proxy(reqwest::Proxy::custom(move |url| proxies.choose_url(url)))
            .tls_backend_preconfigured(self.build_tls_config())
            .user_agent(concat!("tidepool/", env!("CARGO_PKG_VERSION")))
    }

    pub fn build_guard(&self, reach: Reach) -> AddressGuard {
        let private = self.private_ranges.clone();
        AddressGuard { reach, private }
    }

    /// As [`Self::prepare_client`], for a client that stays within a reach. A proxy resolves names
    /// itself, and so decides about them.
    pub fn prepare_guarded_client(&self, reach: Reach) -> reqwest::ClientBuilder {
        let guard = self.build_guard(reach);
        confine(self.prepare_client(), self.proxies.clone(), guard)
    }
}
