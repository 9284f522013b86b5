//! The places at which daemons listen, and the certificate that a client shows there.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::HostId;
use tidepool_proto::wire::HOST_SERVER_NAME;
use tidepool_startup::address::Address;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::host_tls::{client_config, notice_lost_machine};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::authority::{fetch_authority, trust_anybody};
use crate::connection::{Connection, find_refusal};
use crate::error::{ClientError, Result};

/// The address of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    Socket(PathBuf),
    /// TCP with TLS.
    Host(Address),
}

/// The way of a host to another one through a third.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Detour {
    pub through: SocketAddr,
    pub to: HostId,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        if text.starts_with('/') {
            return Ok(Self::Socket(text.into()));
        }
        let addr = text.parse().map(Self::Host);
        addr.map_err(|_| format!("{text:?} is neither HOST:PORT nor the path of a socket"))
    }
}

impl Endpoint {
    /// Connects to the daemon. `limit` bounds the time for a host in the network.
    pub(crate) async fn connect(
        &self,
        certificate: &Certificate,
        limit: Duration,
    ) -> Result<Connection> {
        let addr = match self {
            Self::Socket(path) => return connect_socket(path).await,
            Self::Host(addr) => addr,
        };
        if let Certificate::OfToken { authority, trust } = certificate {
            let fetch = || async {
                fetch_authority(
                    connect_host(addr, trust_anybody(), limit).await?,
                    *authority,
                )
                .await
            };
            trust.get_or_try_init(fetch).await?;
        }
        connect_host(addr, certificate.load()?, limit).await
    }
}

async fn connect_host(
    addr: &Address,
    tls: Arc<ClientConfig>,
    limit: Duration,
) -> Result<Connection> {
    let connected = tokio::time::timeout(limit, connect_tls(addr, tls)).await;
    match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(stream) => Connection::over(stream).await,
        Err(source) => Err(match find_refusal(&source) {
            Some(why) => ClientError::CertificateRefused(format!("the host at {addr} {why}")),
            None => ClientError::NoHost {
                addr: addr.to_string(),
                source,
            },
        }),
    }
}

async fn connect_socket(path: &Path) -> Result<Connection> {
    match UnixStream::connect(path).await {
        Ok(stream) => Connection::over(stream).await,
        Err(source) => Err(ClientError::NoSocket {
            path: path.to_owned(),
            source,
        }),
    }
}

async fn connect_tls(addr: &Address, tls: Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let addrs = addr.resolve().await.map_err(io::Error::other)?;
    let stream = TcpStream::connect(&*addrs).await?;
    stream.set_nodelay(true)?;
    notice_lost_machine(&stream)?;
    begin_tls(stream, tls).await
}

pub(crate) async fn begin_tls<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    tls: Arc<ClientConfig>,
) -> io::Result<TlsStream<S>> {
    let name = ServerName::try_from(HOST_SERVER_NAME).map_err(io::Error::other)?;
    TlsConnector::from(tls).connect(name, stream).await
}

/// The certificate that a client shows to hosts in the network. Sockets need none.
#[derive(Debug, Clone)]
pub enum Certificate {
    None,
    /// The files of `tidepool-store issue-client`, read anew for each connection.
    InDirectory(PathBuf),
    Loaded(Arc<ClientConfig>),
    /// The client shows none. It trusts the authority with this digest, once it has fetched that.
    OfToken {
        authority: [u8; 16],
        trust: Arc<OnceCell<Arc<ClientConfig>>>,
    },
}

impl Certificate {
    pub fn of(identity: &ClientIdentity) -> Result<Self> {
        let config = client_config(identity).map(Self::Loaded);
        config.map_err(|reason| describe_unusable(String::new(), reason))
    }

    pub(crate) fn load(&self) -> Result<Arc<ClientConfig>> {
        match self {
            Self::None => Err(describe_unusable(String::new(), "none is given".into())),
            Self::InDirectory(dir) => ClientIdentity::load(dir)
                .map_err(|e| e.to_string())
                .and_then(|identity| client_config(&identity))
                .map_err(|reason| describe_unusable(format!(" in {}", dir.display()), reason)),
            Self::Loaded(config) => Ok(config.clone()),
            Self::OfToken { trust, .. } => {
                trust.get().cloned().map_or_else(|| Self::None.load(), Ok)
            }
        }
    }
}

fn describe_unusable(place: String, reason: String) -> ClientError {
    ClientError::BadCertificate { place, reason }
}
