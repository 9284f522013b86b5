//! Connections to host daemons: by the socket of this host, or to any of several hosts. `Client`
//! opens one for each request.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tidepool_proto::error::ErrorKind;
use tidepool_proto::wire::HOST_SERVER_NAME;
use tidepool_startup::address::Address;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::host_tls::{client_config, notice_lost_machine};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::failure::Failure;

/// A host that does not answer within this time is skipped.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// The directory of the client certificate if `TIDEPOOL_IDENTITY` is unset.
const DEFAULT_IDENTITY: &str = "/etc/tidepool/user";

/// The address of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Socket(PathBuf),
    Host(Address),
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with('/') {
            return Ok(Self::Socket(text.into()));
        }
        let addr = text.parse().map(Self::Host);
        addr.map_err(|_| format!("{text:?} is neither HOST:PORT nor the path of a socket"))
    }
}

pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// The daemons to try. Each of them can answer for every sandbox.
#[derive(Debug, Clone)]
pub(crate) struct Endpoints {
    all: Arc<[Endpoint]>,
    /// The index of the daemon that answered last.
    current: Arc<AtomicUsize>,
}

impl Endpoints {
    pub(crate) fn new(socket: &Path, hosts: &[Endpoint]) -> Self {
        let all = match hosts {
            [] => [Endpoint::Socket(socket.to_owned())].into(),
            hosts => hosts.into(),
        };
        Self {
            all,
            current: Arc::default(),
        }
    }

    /// Returns whether another daemon can take over a request.
    pub(crate) fn has_others(&self) -> bool {
        self.all.len() > 1
    }

    /// Tries each daemon once, beginning with `current`. If all fail, returns the last error.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Connection>, Failure> {
        let first = self.current.load(Ordering::Relaxed);
        let mut failure = None;
        for i in (0..self.all.len()).map(|i| (first + i) % self.all.len()) {
            let connected = tokio::time::timeout(CONNECT_TIME, connect(&self.all[i])).await;
            match connected {
                Ok(Ok(connection)) => {
                    self.current.store(i, Ordering::Relaxed);
                    return Ok(connection);
                }
                Ok(Err(e)) => failure = Some(e),
                Err(_) => {
                    let e = cannot_connect(&self.all[i], &io::ErrorKind::TimedOut.into());
                    failure = Some(e);
                }
            }
        }
        Err(failure.unwrap_or_else(|| Failure::usage("no host is given")))
    }
}

async fn connect(endpoint: &Endpoint) -> Result<Box<dyn Connection>, Failure> {
    let failed = |e: io::Error| cannot_connect(endpoint, &e);
    match endpoint {
        Endpoint::Socket(path) => {
            let stream = UnixStream::connect(path).await.map_err(failed)?;
            Ok(Box::new(stream))
        }
        Endpoint::Host(addr) => {
            let tls = load_tls()?;
            let addrs = addr.resolve().await;
            let addrs = addrs.map_err(|e| Failure::unavailable(e.to_string()))?;
            let stream = TcpStream::connect(&*addrs).await.map_err(failed)?;
            stream.set_nodelay(true).map_err(failed)?;
            notice_lost_machine(&stream).map_err(failed)?;
            let name = ServerName::try_from(HOST_SERVER_NAME).map_err(io::Error::other);
            let stream = tls.connect(name.map_err(failed)?, stream).await;
            Ok(Box::new(stream.map_err(failed)?))
        }
    }
}

fn load_tls() -> Result<TlsConnector, Failure> {
    let dir = std::env::var_os("TIDEPOOL_IDENTITY").unwrap_or_else(|| DEFAULT_IDENTITY.into());
    let dir = PathBuf::from(dir);
    let config = ClientIdentity::load(&dir)
        .map_err(|e| e.to_string())
        .and_then(|identity| client_config(&identity));
    let config = config.map_err(|e| {
        Failure::usage(format!(
            "cannot use the certificate in {}: {e}",
            dir.display()
        ))
        .hint(
            "create one on a host: tidepool-store issue-client --role user \
             --data /var/lib/tidepool/store --out DIR; then set TIDEPOOL_IDENTITY=DIR",
        )
    })?;
    Ok(config.into())
}

fn cannot_connect(endpoint: &Endpoint, e: &io::Error) -> Failure {
    let socket = match endpoint {
        Endpoint::Socket(socket) => socket.display(),
        Endpoint::Host(addr) => {
            return Failure::unavailable(format!("cannot connect to the host at {addr}: {e}"));
        }
    };
    match e.kind() {
        io::ErrorKind::PermissionDenied => Failure::new(
            ErrorKind::Denied,
            format!("no permission to connect to the host daemon at {socket}: {e}"),
        )
        .hint("run the command as root, or as a user with write access to the socket"),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            Failure::unavailable(format!("no host daemon answers at {socket}: {e}"))
                .hint("start it with: systemctl start tidepool-host")
                .hint("or without systemd: tidepool-host --state-dir /var/lib/tidepool")
                .hint("if it listens on another socket, set --socket PATH or TIDEPOOL_SOCKET")
        }
        _ => Failure::unavailable(format!(
            "cannot connect to the host daemon at {socket}: {e}"
        )),
    }
}
