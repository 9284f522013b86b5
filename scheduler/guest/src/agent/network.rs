//! The guest's two network namespaces. The sandbox has the first one. The agent, its link to the
//! host and init's socket lie in another, out of reach of the sandbox's firewall. The agent relays
//! between the two.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, netlink};
use rustix::thread::{UnshareFlags, move_into_link_name_space};
use tidepool_runtime::INIT_PORT;
use tidepool_runtime::vm::inside::{AGENT_ADDRESS, GATEWAY, HOST_ADDRESS, INNER};

use crate::system::run_busybox;

/// On loopback, only a firewall or a full backlog delays a connection. This allows three retries.
const CONNECT_TIME: Duration = Duration::from_secs(10);

pub(crate) struct Network {
    pub(crate) of_sandbox: File,
    own: File,
    ports: Mutex<HashSet<u16>>,
}

impl Network {
    /// Call it before any thread is started.
    pub(crate) fn set_up() -> Result<Self> {
        let of_sandbox = File::open("/proc/self/ns/net")?;
        fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
        fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")?;
        fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1")?;
        run_busybox("ip link set lo up")?;
        // SAFETY: the table of descriptors stays as it is.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }?;
        let this = Self {
            of_sandbox,
            own: File::open("/proc/self/ns/net")?,
            ports: Mutex::default(),
        };
        fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")?;
        // A relayed connection keeps its client's port, which may come again at once.
        fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0")?;
        // This thread has to stay in the namespace that the link moves to.
        let move_link = || this.run_inside(|| run_busybox("ip link set eth1 netns 1"));
        thread::scope(|scope| scope.spawn(move_link).join())
            .ok()
            .context("moving a link")??;
        run_busybox(&format!("ip addr add {AGENT_ADDRESS}/30 dev eth1"))?;
        run_busybox("ip link set eth1 arp off up")?;
        run_busybox("ip link set lo up")?;
        Ok(this)
    }

    fn run_inside<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        move_into_link_name_space(self.of_sandbox.as_fd(), None)?;
        let result = work();
        move_into_link_name_space(self.own.as_fd(), None)?;
        result
    }

    pub(crate) fn open_route(&self) -> Result<()> {
        self.run_inside(|| {
            run_busybox(&format!("ip addr add {INNER}/30 dev eth0"))?;
            run_busybox("ip link set eth0 up")?;
            run_busybox(&format!("ip route add default via {GATEWAY}"))
        })
    }

    /// Connects to init, or to a server on the sandbox's loopback.
    pub(crate) fn connect(&self, port: u16) -> Result<TcpStream> {
        if port == INIT_PORT {
            return Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?);
        }
        let connect = |to: IpAddr| TcpStream::connect_timeout(&(to, port).into(), CONNECT_TIME);
        let by_v6 = |e| connect(Ipv6Addr::LOCALHOST.into()).or(Err(e));
        self.run_inside(
            || match connect(Ipv4Addr::LOCALHOST.into()).or_else(by_v6) {
                Err(e) if e.kind() != io::ErrorKind::ConnectionRefused => {
                    Err(e).context("lo has to be up, and a firewall has to accept loopback")
                }
                connected => Ok(connected?),
            },
        )
    }

    pub(crate) fn listen(&self, port: u16) -> Result<()> {
        let mut ports = self.ports.lock();
        if !ports.contains(&port) {
            let listener =
                self.run_inside(|| Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, port))?))?;
            let pass_on = move |client| relay(&connect_to_host(&client, port)?, &client);
            thread::Builder::new().spawn(move || serve_each(&listener, pass_on))?;
            ports.insert(port);
        }
        Ok(())
    }

    /// Ends the connections whose other ends a restore has left behind: all but `current`.
    pub(crate) fn abort_old_connections(&self, current: &TcpStream) -> Result<()> {
        let host = current.peer_addr()?;
        abort_connections(|_, remote| remote != host)?;
        self.run_inside(|| {
            abort_connections(|local, remote| local == INNER && remote.ip() != INNER)
        })
    }
}

/// Makes the socket that init inherits.
pub(crate) fn listen_for_init() -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, INIT_PORT))
}

/// Serves each connection on a thread. An error ends only that connection.
pub(crate) fn serve_each(
    listener: &TcpListener,
    serve: impl Fn(TcpStream) -> Result<()> + Clone + Send + 'static,
) -> ! {
    loop {
        let serve = serve.clone();
        let spawn = |(stream, _)| thread::Builder::new().spawn(move || serve(stream));
        if listener.accept().and_then(spawn).is_err() {
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn connect_to_host(client: &TcpStream, port: u16) -> Result<TcpStream> {
    let socket = net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(
        &socket,
        &SocketAddr::from((AGENT_ADDRESS, client.peer_addr()?.port())),
    )?;
    net::connect(&socket, &SocketAddr::from((HOST_ADDRESS, port)))?;
    Ok(socket.into())
}

pub(crate) fn relay(one: &TcpStream, other: &TcpStream) -> Result<()> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || pass_bytes(other, one))?;
        Ok(pass_bytes(one, other)?)
    })
}

/// Bytes leave one socket only when the next has them, so that a count of unread ones misses none.
fn pass_bytes(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 2048];
    loop {
        let len = match from.peek(&mut buffer) {
            Ok(0) => return to.shutdown(Shutdown::Write),
            Ok(len) => len,
            // Passes a reset on.
            Err(_) => return Ok(net::connect_unspec(to)?),
        };
        to.write_all(&buffer[..len])?;
        from.read_exact(&mut buffer[..len])
            .or_else(|_| net::connect_unspec(to))?;
        if len == buffer.len() {
            buffer.resize(64 << 10, 0);
        }
    }
}

/// Aborts TCP connections of this thread's namespace, by `linux/inet_diag.h`.
fn abort_connections(is_old: impl Fn(IpAddr, SocketAddr) -> bool) -> Result<()> {
    const LIST: u16 = 20;
    const DESTROY: u16 = 21;
    // All states but TIME_WAIT, CLOSE and LISTEN.
    const STATES: u32 = 0xfff & !(1 << 6 | 1 << 7 | 1 << 10);
    let open = || {
        net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )
    };
    let (mut listing, mut destroying) = (File::from(open()?), File::from(open()?));
    for family in [libc::AF_INET, libc::AF_INET6] {
        let build_request = |kind: u16, flags: i32, id: &[u8]| {
            let flags = ((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes();
            let protocol = [family as u8, libc::IPPROTO_TCP as u8, 0, 0];
            [
                &72u32.to_ne_bytes()[..],
                &kind.to_ne_bytes(),
                &flags,
                &[0; 8],
                &protocol,
                &STATES.to_ne_bytes(),
                id,
            ]
            .concat()
        };
        let read_address = |bytes: &[u8]| match family {
            libc::AF_INET => IpAddr::from(std::array::from_fn::<u8, 4, _>(|at| bytes[at])),
            _ => IpAddr::from(std::array::from_fn::<u8, 16, _>(|at| bytes[at])).to_canonical(),
        };
        listing.write_all(&build_request(LIST, libc::NLM_F_DUMP, &[0; 48]))?;
        let (mut buffer, mut unread) = (vec![0; 8192], 0..0);
        loop {
            if unread.is_empty() {
                unread = 0..listing.read(&mut buffer)?;
            }
            let message = &buffer[unread.clone()];
            if message[4..6] != LIST.to_ne_bytes() {
                break;
            }
            let id = &message[20..68];
            let remote =
                SocketAddr::new(read_address(&id[20..]), u16::from_be_bytes([id[2], id[3]]));
            if is_old(read_address(&id[4..]), remote) {
                destroying.write_all(&build_request(DESTROY, 0, id))?;
            }
            unread.start +=
                u32::from_ne_bytes(message[..4].try_into()?).next_multiple_of(4) as usize;
        }
    }
    Ok(())
}
