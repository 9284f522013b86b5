//! Connections and requests to servers. Nothing here repeats a request or follows a redirect.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Request, Response, header};
use hyper::body::Body as _;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use rustls::pki_types::ServerName;
use tidepool_model_proxy::{Body, Contact, Mask};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::head::{Spelling, list_tokens};
use crate::proxy::EgressProxy;
use crate::refusal::Refusal;
use crate::rules::Dial;
use crate::secrets::Lookout;
use crate::server::Server;
use crate::target::Destination;
use crate::wire::is_malformed;

const CONNECT_TIME: Duration = Duration::from_secs(15);
const MAX_TRIED_ADDRESSES: usize = 4;
/// Values of `Content-Encoding` and `Transfer-Encoding` that leave a secret readable for the masks.
const PLAIN_CODINGS: [&str; 12] = [
    "",
    "identity",
    "none",
    "chunked",
    "aws-chunked",
    "binary",
    "7bit",
    "8bit",
    "utf-8",
    "utf8",
    "us-ascii",
    "iso-8859-1",
];

/// A connection to a server, plain or with verified TLS.
pub(crate) type Link = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// A connection that was opened for a client before it spoke, and that has carried nothing yet.
/// Its first use takes it, so that the server sees one connection.
#[derive(Clone, Default)]
pub(crate) struct Spare(Arc<Mutex<Option<Link>>>);

impl Spare {
    pub(crate) fn put(&self, link: Link) {
        *self.0.lock() = Some(link);
    }

    pub(crate) fn take(&self) -> Option<Link> {
        self.0.lock().take()
    }
}

pub(crate) enum Failure {
    Refused(Refusal),
    /// One side has hung up, and so does the proxy.
    Broken(io::Error),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// The connection of a client's last request, with the decision that it rests on.
pub(crate) type IdleServer = ((Destination, Dial), Server);

/// Sends one request that needs no entry in the ledger.
pub(crate) struct Sender {
    pub(crate) proxy: Arc<EgressProxy>,
    pub(crate) to: Destination,
    pub(crate) is_tls: bool,
    pub(crate) idle: Option<IdleServer>,
    pub(crate) spare: Spare,
}

impl Sender {
    /// The response has its [`Server`] as an extension.
    pub(crate) async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, Failure> {
        let Self {
            proxy,
            to,
            is_tls,
            idle,
            spare,
        } = self;
        let masks = complete_headers(&proxy, &to, is_tls, request.headers_mut()).await?;
        let route = (to.clone(), proxy.judge(&to)?);
        let is_usable = |(known, server): &IdleServer| *known == route && !server.has_hung_up();
        let server = match idle.filter(is_usable) {
            Some((_, server)) => server,
            None => connect_http(&proxy, &to, is_tls, Some(&spare)).await?,
        };
        let watch = proxy.watch_server(&to).await;
        drop((proxy, spare));
        let is_call = tidepool_model_proxy::may_be_call(&request);
        let response = server.send_request(request).await.map_err(|e| {
            if !is_malformed(&e) {
                return Failure::Broken(e);
            }
            Failure::Broken(Refusal::failed(format!("the response of {to} has {e}")).into())
        })?;
        if is_call {
            watch(Contact::Answered);
        }
        let status = response.status().as_u16();
        mask_response(response, &masks).ok_or_else(|| {
            let text = format!(
                "{to} sent status {status}, with a compressed body that could hide a secret"
            );
            Refusal::of_write("answered", text).into()
        })
    }
}

/// Tries the addresses in their order. The rules have allowed them.
pub(crate) async fn dial(
    proxy: &EgressProxy,
    addresses: &[Ipv4Addr],
    port: u16,
) -> io::Result<TcpStream> {
    let mut failure = io::Error::other("its name has no IPv4 address");
    for address in addresses.iter().take(MAX_TRIED_ADDRESSES) {
        let address = SocketAddrV4::new(*address, port);
        let connected = (proxy.keeper).connect(address, proxy.choose_reach(address).await);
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
    Err(failure)
}

pub(crate) fn describe_failed_dial(to: &Destination, failure: &io::Error) -> Refusal {
    if failure.kind() == io::ErrorKind::PermissionDenied {
        Refusal::by_rule(format!(
            "{to} has an address that no rule opens: one of this host, a link-local one, or a \
             private one without --private-networks or a granted --model-at"
        ))
    } else {
        Refusal::failed(format!("cannot connect to {to}: {failure}"))
    }
}

/// Connects to a destination, if the rules allow it. `spare` is used if it leads there.
pub(crate) async fn connect(
    proxy: &EgressProxy,
    to: &Destination,
    spare: Option<Link>,
) -> Result<TcpStream, Refusal> {
    let addresses = proxy.choose_addresses(to, proxy.judge(to)?).await;
    if let Some(Link::Left(stream)) = spare
        && (stream.peer_addr()).is_ok_and(|peer| addresses.iter().any(|a| peer.ip() == *a))
    {
        return Ok(stream);
    }
    let dialed = dial(proxy, &addresses, to.address.port()).await;
    if let Err(e) = &dialed {
        proxy.note_failed_connection(to, e).await;
    }
    dialed.map_err(|e| describe_failed_dial(to, &e))
}

fn is_silent(stream: &TcpStream) -> bool {
    recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) == Err(Errno::AGAIN)
}

/// All requests within one opened TLS have the same destination, and so has its `spare`.
pub(crate) async fn connect_tls(
    proxy: &EgressProxy,
    to: &Destination,
    spare: Option<Link>,
) -> Result<Link, Refusal> {
    let tcp = match spare {
        Some(link @ Link::Right(_)) => return proxy.judge(to).map(|_| link),
        Some(Link::Left(tcp)) if is_silent(&tcp) => {
            connect(proxy, to, Some(Link::Left(tcp))).await?
        }
        _ => connect(proxy, to, None).await?,
    };
    let handshake = async {
        let name = ServerName::try_from(to.host()).map_err(io::Error::other)?;
        timeout(
            CONNECT_TIME,
            TlsConnector::from(proxy.tls.clone()).connect(name, tcp),
        )
        .await?
    };
    match handshake.await {
        Ok(stream) => Ok(Link::Right(stream.into())),
        Err(e) => Err(Refusal::failed(format!(
            "no verified TLS with {to}: {e}; a private root needs the daemon's --outbound-ca"
        ))),
    }
}

pub(crate) async fn connect_http(
    proxy: &EgressProxy,
    to: &Destination,
    is_tls: bool,
    spare: Option<&Spare>,
) -> Result<Server, Refusal> {
    let spare = spare.and_then(Spare::take);
    let link = if is_tls {
        connect_tls(proxy, to, spare).await?
    } else {
        Link::Left(connect(proxy, to, spare).await?)
    };
    Ok(Server::new(Box::new(link)))
}

/// Adds secrets and the headers of rules, but only for TLS. Returns the masks for the response.
pub(crate) async fn complete_headers(
    proxy: &EgressProxy,
    to: &Destination,
    is_tls: bool,
    headers: &mut HeaderMap,
) -> Result<Vec<Mask>, Refusal> {
    let mut masks = Vec::new();
    if is_tls {
        masks = proxy.find_additions(to).await?.apply(headers)?;
    } else if !proxy.rules().find_headers(to).is_empty() {
        let text = format!(
            "a plain HTTP request to {to} has left without the headers of its rule, which go only \
             into HTTPS requests"
        );
        proxy.note("unreplaced", &text);
    }
    let scheme = if is_tls { "an HTTPS" } else { "a plain HTTP" };
    for name in Lookout::new(&proxy.rules().policy.secrets).find_in_headers(headers) {
        proxy.note_placeholder(&name, &format!("a header of {scheme} request to {to}"));
    }
    Ok(masks)
}

/// Returns `None` if the response has a compressed body, which could hide a secret.
pub(crate) fn mask_response(
    mut response: Response<Body>,
    masks: &[Mask],
) -> Option<Response<Body>> {
    let names = [header::CONTENT_ENCODING, header::TRANSFER_ENCODING];
    let mut codings = names
        .into_iter()
        .flat_map(|name| list_tokens(response.headers(), name));
    let is_compressed = codings.any(|coding| !PLAIN_CODINGS.contains(&&*coding));
    if !masks.is_empty() && is_compressed && !response.body().is_end_stream() {
        return None;
    }
    for mask in masks {
        if let Some(spelling) = response.extensions_mut().get_mut::<Spelling>() {
            spelling.list_texts().for_each(|text| mask.mask(text));
        }
        response = mask.mask_response(response);
    }
    Some(response)
}
