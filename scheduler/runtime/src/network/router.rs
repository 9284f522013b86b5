//! The router of a filtered sandbox, as the host's egress proxy uses it. It forwards nothing: all
//! TCP arrives at its listener, and all DNS at its resolver.

use super::gate::Gate;
use super::netns;
use super::rules::{FILTER_PORT, PRIVATE_PRIORITY, PUBLIC_PRIORITY};
use super::waiting::ListenerPlace;
use crate::config::Network;
use crate::error::{Context, Result, blocking};
use crate::link_range::GATEWAY;
use ipnet::Ipv4Net;
use parking_lot::Mutex;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tidepool_proto::addresses::{Reach, Standing};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const BACKLOG: u32 = 1024;
/// A NAT forgets a connection on which a model thinks in silence for minutes.
const PROBE_TIME: Duration = Duration::from_secs(60);

/// The host's decision about a name that the sandbox looks up.
pub enum NameAnswer {
    Forbidden,
    /// Without addresses, the host's name servers give the response.
    Allowed(Vec<Ipv4Addr>),
}

type NameFilter = dyn Fn(String) -> Pin<Box<dyn Future<Output = NameAnswer> + Send>> + Send + Sync;

pub struct Router {
    path: PathBuf,
    network: Network,
    listener: TcpListener,
    gate: Gate,
    closed: Mutex<Vec<Ipv4Net>>,
    host_addresses: Mutex<Vec<Ipv4Net>>,
    name_filter: Mutex<Option<Arc<NameFilter>>>,
}

impl Router {
    pub(super) async fn open(path: PathBuf, network: Network) -> Result<Self> {
        let open = || {
            let socket = TcpSocket::new_v4()?;
            io::Result::Ok((Gate::open(&socket)?, socket))
        };
        let open = move || open().context(|| "cannot make the sockets of a router".into());
        let namespace = path.clone();
        let (gate, socket) = blocking(move || netns::run_inside(&namespace, open)).await?;
        let listen = || {
            socket.set_reuseaddr(true)?;
            socket.bind((GATEWAY, FILTER_PORT).into())?;
            socket.listen(BACKLOG)
        };
        Ok(Self {
            path,
            network,
            listener: listen().context(|| "cannot listen in a sandbox's router".into())?,
            gate,
            closed: Mutex::new(vec![Ipv4Net::default()]),
            host_addresses: Mutex::new(vec![Ipv4Net::default()]),
            name_filter: Mutex::default(),
        })
    }

    pub(super) fn set_closed(&self, closed: Vec<Ipv4Net>, host_addresses: Vec<Ipv4Net>) {
        *self.closed.lock() = closed;
        *self.host_addresses.lock() = host_addresses;
    }

    pub fn find_listener(&self) -> Result<ListenerPlace> {
        ListenerPlace::of(&self.listener)
    }

    /// Returns `None` while the host has set no filter.
    pub(super) async fn judge_name(&self, name: String) -> Option<NameAnswer> {
        let filter = self.name_filter.lock().clone()?;
        Some(filter(name).await)
    }

    pub fn filter_names<F>(&self, filter: impl Fn(String) -> F + Send + Sync + 'static)
    where
        F: Future<Output = NameAnswer> + Send + 'static,
    {
        *self.name_filter.lock() = Some(Arc::new(move |name| Box::pin(filter(name))));
    }

    /// Asks `decide` about each address that the sandbox connects to. No connection comes about
    /// unless this runs. After `TimedOut` the client gets no answer, after other errors a reset.
    pub async fn answer_handshakes<F>(&self, decide: impl Fn(SocketAddrV4) -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        self.gate.serve(decide).await
    }

    /// Returns the sandbox's next connection, with the address that it was meant for.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddrV4)> {
        let (stream, _) = self.listener.accept().await?;
        let destination = rustix::net::sockopt::ip_original_dst(&stream)?;
        Ok((stream, destination))
    }

    /// Connects to the outside as the sandbox would without a filter. An address that it could not
    /// reach then is `PermissionDenied`.
    pub async fn connect(&self, to: SocketAddrV4) -> io::Result<TcpStream> {
        if self.closed.lock().iter().any(|net| net.contains(to.ip())) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let socket = create_socket(self.path.clone()).await;
        connect_socket(socket.map_err(io::Error::other)?, to).await
    }

    /// Connects from the host's own network, so that the connection can outlive the sandbox's
    /// instance. An address beyond `reach` is `PermissionDenied`, and so is a loopback address.
    pub async fn connect_from_host(&self, to: SocketAddrV4, reach: Reach) -> io::Result<TcpStream> {
        let ip = *to.ip();
        let has_address = |nets: &[Ipv4Net]| nets.iter().any(|net| net.contains(&ip));
        let standing = Standing {
            is_own: has_address(&self.host_addresses.lock()),
            is_private: has_address(&self.closed.lock()),
        };
        let is_open_to_sandbox = self.network == Network::PrivateNat && !standing.is_private;
        let reach = if is_open_to_sandbox {
            reach.max(Reach::Private)
        } else {
            reach
        };
        if ip.is_loopback() || ip.is_unspecified() || !reach.allows(ip.into(), standing) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let socket = TcpSocket::new_v4()?;
        match reach {
            Reach::Host => {}
            Reach::Private => set_priority(&socket, PRIVATE_PRIORITY)?,
            Reach::Public => set_priority(&socket, PUBLIC_PRIORITY)?,
        }
        connect_socket(socket, to).await
    }
}

async fn connect_socket(socket: TcpSocket, to: SocketAddrV4) -> io::Result<TcpStream> {
    socket.set_keepalive(true)?;
    rustix::net::sockopt::set_tcp_keepidle(&socket, PROBE_TIME)?;
    socket.connect(to.into()).await
}

/// Lets the host's rules drop its packets if the host translates their address to a closed address.
fn set_priority(socket: &TcpSocket, priority: u32) -> io::Result<()> {
    let length = size_of_val(&priority) as libc::socklen_t;
    let (fd, value) = (socket.as_raw_fd(), (&raw const priority).cast());
    // SAFETY: the value has the given length, and outlives the call.
    match unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_PRIORITY, value, length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

async fn create_socket(path: PathBuf) -> Result<TcpSocket> {
    let create = || TcpSocket::new_v4().context(|| "cannot make a socket in a router".into());
    blocking(move || netns::run_inside(&path, create)).await
}
