//! The way from this host to model services: through an egress proxy, and with which root
//! certificates. `upstream` makes its connections with it.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tower_service::Service;

use crate::BoxError;
use crate::error::SettingError;

const CONNECT_TIME: Duration = Duration::from_secs(30);
/// Gateways forget a connection on which a model thinks in silence for minutes.
const PROBE_TIME: Duration = Duration::from_secs(30);

pub(crate) type Connector = HttpsConnector<Dialer>;

/// The egress proxy and the private root certificates of a host.
pub struct Egress {
    proxies: Arc<Matcher>,
    roots: RootCertStore,
}

impl Egress {
    /// Reads `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
    pub fn from_env() -> Self {
        Self {
            proxies: Arc::new(Matcher::from_env()),
            roots: RootCertStore::empty(),
        }
    }

    /// Trusts the certificates of a PEM file, besides those of this machine.
    pub fn add_roots(&mut self, path: &Path) -> Result<(), SettingError> {
        let pem = std::fs::read(path).map_err(|cause| SettingError::Unreadable {
            path: path.to_owned(),
            cause,
        })?;
        let invalid = |reason: String| SettingError::InvalidCertificate {
            path: path.to_owned(),
            reason,
        };
        let known = self.roots.len();
        for root in CertificateDer::pem_slice_iter(&pem) {
            let root = root.map_err(|e| invalid(e.to_string()))?;
            self.roots.add(root).map_err(|e| invalid(e.to_string()))?;
        }
        if self.roots.len() == known {
            return Err(invalid("no line says BEGIN CERTIFICATE".into()));
        }
        Ok(())
    }

    pub(crate) fn build_connector(&self) -> Connector {
        let (mut roots, native) = (self.roots.clone(), rustls_native_certs::load_native_certs());
        roots.add_parsable_certificates(native.certs);
        if roots.is_empty() {
            let errors = native.errors;
            tracing::warn!(
                ?errors,
                "no root certificates, agents reach no model by HTTPS"
            );
        }
        let tls = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("ring has the default versions of TLS")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut tcp = HttpConnector::new();
        // Accept `https` URLs too: the connector below adds TLS.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(PROBE_TIME));
        tcp.set_connect_timeout(Some(CONNECT_TIME));
        let proxies = self.proxies.clone();
        HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(Dialer { tcp, proxies })
    }
}

/// Opens a TCP connection to a service, or a tunnel to it.
#[derive(Clone)]
pub(crate) struct Dialer {
    tcp: HttpConnector,
    proxies: Arc<Matcher>,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let (mut tcp, proxy) = (self.tcp.clone(), choose_proxy(&self.proxies, &url));
        Box::pin(async move {
            match proxy {
                Some(proxy) => open_tunnel(tcp, &proxy, url).await,
                None => Ok(tcp.call(url).await?),
            }
        })
    }
}

/// Services in plain HTTP and on the loopback are in the host's own network, and get no proxy.
fn choose_proxy(proxies: &Matcher, url: &Uri) -> Option<Intercept> {
    let host = url.host()?.trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_remote = url.scheme_str() == Some("https") && !is_loopback;
    proxies.intercept(url).filter(|_| is_remote)
}

async fn open_tunnel(
    tcp: HttpConnector,
    proxy: &Intercept,
    url: Uri,
) -> Result<TokioIo<TcpStream>, BoxError> {
    let address = proxy.uri();
    if address.scheme_str() != Some("http") {
        return Err(format!("the egress proxy {address} is not an http:// proxy").into());
    }
    let mut tunnel = Tunnel::new(address.clone(), tcp);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    match tokio::time::timeout(CONNECT_TIME, tunnel.call(url)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(e)) => Err(format!("the egress proxy {address} opens no tunnel: {e}").into()),
        Err(_) => Err(format!("the egress proxy {address} does not answer").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_https_services_outside_no_proxy_get_the_proxy() {
        let proxies = Matcher::builder().all("http://proxy.test:3128");
        let proxies = proxies.no(".inside.test").build();
        let is_proxied = |url: &str| choose_proxy(&proxies, &url.parse().unwrap()).is_some();
        assert!(is_proxied("https://model.test"));
        for direct in [
            "http://gpu.test:8000",
            "https://model.inside.test",
            "https://localhost:8443",
            "https://127.0.0.2",
            "https://[::1]:8443",
        ] {
            assert!(!is_proxied(direct), "{direct}");
        }
    }
}
