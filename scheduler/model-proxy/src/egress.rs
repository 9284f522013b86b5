//! The connections of `upstream` to model services, by the host's [`Outbound`] policy.

use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use tidepool_outbound::{AddressGuard, Outbound};
use tokio::net::TcpStream;
use tower_service::Service;

use crate::BoxError;

const CONNECT_TIME: Duration = Duration::from_secs(30);
/// Gateways forget a connection on which a model thinks in silence for minutes.
const PROBE_TIME: Duration = Duration::from_secs(30);

pub(crate) type Connector = HttpsConnector<Dialer>;

fn configure<R>(mut tcp: HttpConnector<R>) -> HttpConnector<R> {
    // Accept `https` URLs too: the outer connector adds TLS.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(PROBE_TIME));
    tcp.set_connect_timeout(Some(CONNECT_TIME));
    tcp
}

pub(crate) fn build_connector(outbound: &Outbound, guard: Option<AddressGuard>) -> Connector {
    let tcp = configure(HttpConnector::new());
    let outbound = outbound.clone();
    HttpsConnectorBuilder::new()
        .with_tls_config(outbound.build_tls_config())
        .https_or_http()
        .enable_http1()
        .wrap_connector(Dialer {
            tcp,
            outbound,
            guard,
        })
}

#[derive(Clone)]
struct GuardedResolver(AddressGuard);

impl Service<Name> for GuardedResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = std::io::Error;
    type Future = BoxFuture<'static, std::io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let guard = self.0.clone();
        Box::pin(async move { Ok(guard.resolve(name.as_str()).await?.into_iter()) })
    }
}

/// Opens a TCP connection to a service, or a tunnel to it.
#[derive(Clone)]
pub(crate) struct Dialer {
    tcp: HttpConnector,
    outbound: Outbound,
    /// It is absent for the services that the host's options name.
    guard: Option<AddressGuard>,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        // A model in plain HTTP is in the host's own network, and a proxy would see its key.
        let is_encrypted = url.scheme_str() == Some("https");
        let proxy = self.outbound.choose_proxy(&url).filter(|_| is_encrypted);
        let mut tcp = self.tcp.clone();
        let guard = self.guard.clone();
        Box::pin(async move {
            if let Some(guard) = &guard {
                guard.check_literal(url.host().unwrap_or(""))?;
            }
            match (proxy, guard) {
                (Some(proxy), _) => open_tunnel(tcp, &proxy, url).await,
                (None, Some(guard)) => {
                    let guarded = HttpConnector::new_with_resolver(GuardedResolver(guard));
                    Ok(configure(guarded).call(url).await?)
                }
                (None, None) => Ok(tcp.call(url).await?),
            }
        })
    }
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
