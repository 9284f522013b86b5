//! The model services to which `proxy` forwards requests, and the HTTP client that reaches them.

use std::collections::BTreeMap;

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Request, Response, Uri, header};
use hyper::body::Incoming;
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::crypto::ring::default_provider;
use rustls::{ClientConfig, RootCertStore};

use crate::{Body, ProxyError};

/// The services of the proxy, by the first part of a request's path: `/anthropic/v1/messages` goes
/// to `/v1/messages` of the service `anthropic`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Services(BTreeMap<String, Uri>);

impl Services {
    /// The public services of the model makers.
    pub fn public() -> Self {
        let mut services = Self::default();
        for (name, url) in [
            ("anthropic", "https://api.anthropic.com"),
            ("openai", "https://api.openai.com"),
            ("gemini", "https://generativelanguage.googleapis.com"),
        ] {
            services.set(name, url).expect("a valid URL");
        }
        services
    }

    /// Sets the URL of a service. A trailing slash is ignored.
    pub fn set(&mut self, name: &str, url: &str) -> Result<(), ProxyError> {
        let invalid = || ProxyError::InvalidUrl(url.to_owned());
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        if !is_http || uri.host().is_none() || uri.query().is_some() {
            return Err(invalid());
        }
        self.0.insert(name.to_owned(), uri);
        Ok(())
    }

    /// Returns the URL that a request for this path goes to.
    /// `None` if the service is unknown or the path contains `..`.
    pub(crate) fn resolve(&self, asked: &PathAndQuery) -> Option<Uri> {
        // An agent must not climb out of the service's base path.
        let decoded = asked.path().to_ascii_lowercase().replace("%2e", ".");
        if decoded.contains("..") {
            return None;
        }
        let rest = asked.as_str().strip_prefix('/')?;
        let len = rest.find(['/', '?']).unwrap_or(rest.len());
        let (name, path) = rest.split_at(len);
        let base = self.0.get(name)?;
        let path = format!("{}{path}", base.path().trim_end_matches('/'));
        let path = format!("/{}", path.trim_start_matches('/'));
        let mut parts = base.clone().into_parts();
        parts.path_and_query = Some(path.parse().ok()?);
        Uri::from_parts(parts).ok()
    }
}

/// Sends requests to services. Its clones share their connections.
#[derive(Clone)]
pub struct Upstream(Client<HttpsConnector<HttpConnector>, Body>);

impl Upstream {
    /// Trusts the root certificates of this machine.
    pub fn with_native_roots() -> Self {
        let tls = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("ring has the default versions of TLS");
        let tls = tls.clone().with_native_roots().unwrap_or_else(|e| {
            tracing::warn!(error = %e, "no root certificates, agents reach no model by HTTPS");
            tls.with_root_certificates(RootCertStore::empty())
        });
        let mut tcp = HttpConnector::new();
        // Accept `https` URLs too: the connector below adds TLS.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls.with_no_client_auth())
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        Self(Client::builder(TokioExecutor::new()).build(connector))
    }

    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ProxyError> {
        remove_connection_headers(request.headers_mut());
        // The HTTP client sets `Host` from the service's URL.
        request.headers_mut().remove(header::HOST);
        *request.version_mut() = http::Version::HTTP_11;
        let service = request.uri().host().map(str::to_owned);
        let response = self.0.request(request).await;
        let mut response = response.map_err(|e| {
            // The agent sees only a broken connection. The log omits the path: it may hold a key.
            tracing::warn!(service, error = ?e, "cannot reach a model");
            ProxyError::Upstream(Box::new(e))
        })?;
        remove_connection_headers(response.headers_mut());
        Ok(response)
    }
}

/// Removes the headers that are about one connection only.
fn remove_connection_headers(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter();
    let named = named
        .filter_map(|value| value.to_str().ok())
        .flat_map(|v| v.split(','));
    let named: Vec<HeaderName> = named.filter_map(|name| name.trim().parse().ok()).collect();
    let always = [
        header::CONNECTION,
        header::PROXY_AUTHENTICATE,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("keep-alive"),
    ];
    for name in named.iter().chain(&always) {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_begins_with_the_name_of_its_service() {
        let mut services = Services::public();
        services.set("mine", "http://10.0.0.1:8080/llm/").unwrap();
        let resolve = |path: &str| {
            let url = services.resolve(&path.parse().unwrap());
            url.map(|url| url.to_string())
        };
        let anthropic = resolve("/anthropic/v1/messages?beta=true");
        let expected = "https://api.anthropic.com/v1/messages?beta=true";
        assert_eq!(anthropic.as_deref(), Some(expected));
        let mine = resolve("/mine/chat/completions");
        let expected = "http://10.0.0.1:8080/llm/chat/completions";
        assert_eq!(mine.as_deref(), Some(expected));
        assert_eq!(resolve("/unknown/v1"), None);
        assert_eq!(resolve("/mine/%2E./admin"), None);
        for bad in ["ftp://a/b", "/just/a/path", "http://a/?q=1"] {
            assert!(services.set("bad", bad).is_err(), "{bad}");
        }
    }
}
