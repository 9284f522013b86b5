//! Connections and requests to servers. Nothing here repeats a request or follows a redirect.

use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use http::{HeaderMap, Response, header};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tidepool_model_proxy::{Body, Mask, box_body};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::proxy::EgressProxy;
use crate::refusal::Refusal;
use crate::rules::Dial;
use crate::target::Destination;

const CONNECT_TIME: Duration = Duration::from_secs(15);
const MAX_TRIED_ADDRESSES: usize = 4;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub(crate) type Stream = Box<dyn Duplex>;

/// Connects to a destination, if the rules allow it.
pub(crate) async fn connect(proxy: &EgressProxy, to: &Destination) -> Result<TcpStream, Refusal> {
    let mut addresses = match proxy.judge(to)? {
        Dial::Name => proxy.resolve(&to.host()).await,
        Dial::Address => vec![*to.address.ip()],
    };
    addresses.sort_by_key(|address| address != to.address.ip());
    let mut failure = io::Error::other("its name has no IPv4 address");
    for address in addresses.into_iter().take(MAX_TRIED_ADDRESSES) {
        let connected = proxy
            .keeper
            .connect(SocketAddrV4::new(address, to.address.port()));
        match timeout(CONNECT_TIME, connected)
            .await
            .unwrap_or_else(|e| Err(e.into()))
        {
            Ok(stream) => {
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            Err(e) => failure = e,
        }
    }
    Err(if failure.kind() == io::ErrorKind::PermissionDenied {
        Refusal::by_rule(format!(
            "{to} has an address that no rule opens: one of this host, a link-local one, or a \
             private one without --private-networks"
        ))
    } else {
        Refusal::failed(format!("cannot connect to {to}: {failure}"))
    })
}

pub(crate) async fn connect_tls(proxy: &EgressProxy, to: &Destination) -> Result<Stream, Refusal> {
    let tcp = connect(proxy, to).await?;
    let handshake = async {
        let name = ServerName::try_from(to.host()).map_err(io::Error::other)?;
        timeout(
            CONNECT_TIME,
            TlsConnector::from(proxy.tls.clone()).connect(name, tcp),
        )
        .await?
    };
    match handshake.await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(e) => Err(Refusal::failed(format!(
            "no verified TLS with {to}: {e}; a private root needs the daemon's --outbound-ca"
        ))),
    }
}

pub(crate) async fn connect_http(
    proxy: &EgressProxy,
    to: &Destination,
    is_tls: bool,
) -> Result<SendRequest<Body>, Refusal> {
    let stream: Stream = if is_tls {
        connect_tls(proxy, to).await?
    } else {
        Box::new(connect(proxy, to).await?)
    };
    let mut builder = Builder::new();
    let opened = builder
        .preserve_header_case(true)
        .handshake(TokioIo::new(stream))
        .await;
    let (sender, connection) =
        opened.map_err(|e| Refusal::failed(format!("cannot speak HTTP with {to}: {e}")))?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Adds secrets and the headers of rules, but only for TLS. Returns the masks for the response.
pub(crate) async fn complete_headers(
    proxy: &EgressProxy,
    to: &Destination,
    is_tls: bool,
    headers: &mut HeaderMap,
) -> Result<Vec<Mask>, Refusal> {
    if !is_tls {
        return Ok(Vec::new());
    }
    proxy.find_additions(to).await?.apply(headers)
}

/// Returns `None` if the response is compressed, and so could hide a secret.
pub(crate) fn mask_response(
    response: Response<Incoming>,
    masks: &[Mask],
) -> Option<Response<Body>> {
    let mut response = response.map(box_body);
    if !masks.is_empty() {
        let names = [header::CONTENT_ENCODING, header::TRANSFER_ENCODING];
        let mut encodings = names
            .iter()
            .flat_map(|name| response.headers().get_all(name));
        if encodings.any(|encoding| encoding != "identity" && encoding != "chunked") {
            return None;
        }
        response
            .extensions_mut()
            .remove::<hyper::ext::ReasonPhrase>();
    }
    Some(
        masks
            .iter()
            .fold(response, |response, mask| mask.mask_response(response)),
    )
}
