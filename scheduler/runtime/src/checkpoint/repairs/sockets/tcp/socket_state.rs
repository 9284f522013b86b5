//! Reads the state of TCP sockets for `save`: by descriptor, and from the kernel's table.

use super::connection::End;
use super::peers::{Holder, Peers};
use crate::checkpoint::frozen::sandbox::INIT_PID;
use crate::checkpoint::frozen::sockets::{get_option, has_event};
use crate::checkpoint::repairs::sockets::queued_bytes::Span;
use rustix::event::PollFlags;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use tidepool_scheduler_core::groups::networks::find_position;

/// The kernel's states of a TCP socket.
pub(super) const ESTABLISHED: u8 = 1;
pub(super) const SYN_SENT: u8 = 2;
pub(super) const SYN_RECEIVED: u8 = 3;
pub(super) const FIN_WAIT_1: u8 = 4;
pub(super) const FIN_WAIT_2: u8 = 5;
pub(super) const CLOSED: u8 = 7;
pub(super) const CLOSE_WAIT: u8 = 8;
pub(super) const LAST_ACK: u8 = 9;
const LISTENING: u8 = 10;
pub(super) const CLOSING: u8 = 11;

/// The own address and the peer's. IPv4 addresses of IPv6 sockets are in their IPv4 form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Addresses {
    pub(super) own: SocketAddr,
    pub(super) peer: SocketAddr,
    /// The network namespace, if both ends lie in one. Each has its own loopback.
    pub(super) scope: Option<usize>,
}

impl Peers<'_> {
    /// Finds the network namespace of a connection's peer, unless that lies outside.
    pub(super) fn find_peer_network(&self, addresses: Addresses) -> Option<usize> {
        let is_owner = |at: &usize| {
            let peer = self.0.get(*at);
            peer.is_some_and(|peer| peer.network == *at && peer.netns.is_some())
        };
        addresses.scope.or_else(|| match addresses.peer.ip() {
            IpAddr::V4(ip) => find_position(ip).filter(is_owner),
            IpAddr::V6(_) => None,
        })
    }
}

impl Addresses {
    /// `network` is the namespace of either end.
    pub(super) fn new(network: usize, own: SocketAddr, peer: SocketAddr) -> Self {
        let [own, peer] = [own, peer].map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()));
        let is_local = own.ip().is_loopback() || peer.ip().is_loopback() || peer.ip() == own.ip();
        let scope = is_local.then_some(network);
        Self { own, peer, scope }
    }

    pub(super) fn mirror(self) -> Self {
        Self {
            own: self.peer,
            peer: self.own,
            ..self
        }
    }
}

/// A socket of a process that is or was connected.
#[derive(Debug, Clone)]
pub(super) struct HeldSocket {
    pub(super) holder: Holder,
    pub(super) state: u8,
    /// Without its bytes.
    pub(super) end: End,
}

/// A listening socket of a process.
#[derive(Debug, Clone, Copy)]
pub(super) struct Listener {
    pub(super) holder: Holder,
    pub(super) network: usize,
    pub(super) port: u16,
    /// The number of connections that wait to be accepted.
    pub(super) waiting: u32,
}

/// The TCP sockets of a sandbox. Those of init are left out: they lead to the host.
#[derive(Default)]
pub(super) struct HeldSockets {
    pub(super) connected: BTreeMap<Addresses, HeldSocket>,
    pub(super) listeners: Vec<Listener>,
}

impl HeldSockets {
    pub(super) fn read(peers: &Peers<'_>) -> io::Result<Self> {
        let mut this = Self::default();
        let holders = peers.0.iter().enumerate().flat_map(|(member, peer)| {
            let descriptors = peer.sandbox.sockets.values().map(|holders| holders[0]);
            descriptors.map(move |descriptor| Holder { member, descriptor })
        });
        for holder in holders.filter(|holder| holder.descriptor.pid != INIT_PID) {
            let socket = peers.duplicate(holder)?;
            let option = |name| get_option::<i32>(&socket, libc::SOL_SOCKET, name);
            let is_internet = matches!(option(libc::SO_DOMAIN)?, libc::AF_INET | libc::AF_INET6);
            if is_internet && option(libc::SO_PROTOCOL)? == libc::IPPROTO_TCP {
                this.add(peers, holder, &socket)?;
            }
        }
        Ok(this)
    }

    fn add(&mut self, peers: &Peers<'_>, holder: Holder, socket: &OwnedFd) -> io::Result<()> {
        let network = peers.find(holder.member)?.network;
        let info: libc::tcp_info = get_option(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?;
        let (state, address) = (info.tcpi_state, read_address(socket)?);
        if state == LISTENING {
            self.listeners.push(Listener {
                holder,
                network,
                port: address.port(),
                waiting: info.tcpi_unacked,
            });
            return Ok(());
        }
        let Some(peer) = read_peer(socket, address) else {
            return Ok(());
        };
        let is_set = |name| get_option::<i32>(socket, libc::SOL_SOCKET, name).map(|on| on != 0);
        let expects_more = matches!(state, ESTABLISHED | FIN_WAIT_1 | FIN_WAIT_2);
        let end = End {
            holder: Some(holder.descriptor),
            member: holder.member,
            address,
            peer,
            sent: Span::default(),
            is_delivered: false,
            stopped_writing: !matches!(state, ESTABLISHED | CLOSE_WAIT | SYN_SENT | SYN_RECEIVED),
            stopped_reading: expects_more && has_event(socket, PollFlags::RDHUP)?,
            reuses_address: is_set(libc::SO_REUSEADDR)?,
            reuses_port: is_set(libc::SO_REUSEPORT)?,
        };
        let addresses = Addresses::new(network, address, peer);
        let is_inner = peers.find_peer_network(addresses).is_some();
        // A new connection may have the addresses of one that has ended.
        if is_inner && (state != CLOSED || !self.connected.contains_key(&addresses)) {
            let held = HeldSocket { holder, state, end };
            self.connected.insert(addresses, held);
        }
        Ok(())
    }
}

pub(super) fn read_state(socket: &OwnedFd) -> io::Result<u8> {
    get_option(socket, libc::IPPROTO_TCP, libc::TCP_INFO)
}

pub(super) fn read_address(socket: &OwnedFd) -> io::Result<SocketAddr> {
    Ok(rustix::net::getsockname(socket)?.try_into()?)
}

/// Reads the address of a socket's peer. Unlike `getpeername`, this works in every state.
pub(super) fn read_peer(socket: &OwnedFd, own: SocketAddr) -> Option<SocketAddr> {
    let mut raw = [0u8; size_of::<libc::sockaddr_in6>()];
    let mut len = match own {
        SocketAddr::V4(_) => size_of::<libc::sockaddr_in>(),
        SocketAddr::V6(_) => raw.len(),
    } as libc::socklen_t;
    let (fd, at) = (socket.as_raw_fd(), raw.as_mut_ptr().cast());
    // SAFETY: `raw` has at least `len` bytes.
    if unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERNAME, at, &raw mut len) } != 0 {
        return None;
    }
    let port = u16::from_be_bytes([raw[2], raw[3]]);
    Some(match own {
        SocketAddr::V4(_) => (*raw[4..].first_chunk::<4>()?, port).into(),
        SocketAddr::V6(own) => {
            let ip = Ipv6Addr::from(*raw[8..].first_chunk::<16>()?);
            SocketAddrV6::new(ip, port, 0, own.scope_id()).into()
        }
    })
}

/// A socket in the kernel's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TableEntry {
    pub(super) network: usize,
    pub(super) state: u8,
    /// False if it was closed, or not yet accepted.
    pub(super) has_descriptor: bool,
    pub(super) unsent: usize,
}

impl TableEntry {
    pub(super) fn waits_for_accept(self) -> bool {
        !self.has_descriptor && matches!(self.state, ESTABLISHED | CLOSE_WAIT)
    }
}

/// Reads all TCP sockets of the network namespaces, also the host's.
pub(super) fn read_table(peers: &Peers<'_>) -> io::Result<BTreeMap<Addresses, TableEntry>> {
    let mut table = BTreeMap::new();
    let members = peers.0.iter().enumerate();
    for (network, owner) in members.filter(|(member, peer)| peer.network == *member) {
        for name in ["net/tcp", "net/tcp6"] {
            match fs::read_to_string(owner.sandbox.proc_path(INIT_PID, name)?) {
                Ok(text) => table.extend(text.lines().filter_map(|l| parse_entry(network, l))),
                // A kernel without IPv6.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    Ok(table)
}

fn parse_entry(network: usize, line: &str) -> Option<(Addresses, TableEntry)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let &[_, own, peer, state, queues, _, _, _, _, inode, ..] = fields.as_slice() else {
        return None;
    };
    let entry = TableEntry {
        network,
        state: u8::from_str_radix(state, 16).ok()?,
        has_descriptor: inode != "0",
        unsent: usize::from_str_radix(queues.split_once(':')?.0, 16).ok()?,
    };
    let addresses = Addresses::new(network, parse_address(own)?, parse_address(peer)?);
    Some((addresses, entry))
}

/// Parses an address like `0100007F:1F90`: words in the machine's byte order, then the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in words.as_bytes().chunks(8) {
        let word = u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip: IpAddr = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => Ipv4Addr::from(bytes).into(),
        Err(bytes) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_addresses_of_the_table_are_read_as_ipv4() {
        let line = "1: 0000000000000000FFFF00000100007F:1F90 0000000000000000FFFF00000200007F:0400 \
                    01 00000010:00000005 00:00000000 00000000 0 0 0 1";
        let (addresses, entry) = parse_entry(0, line).expect("parsed");
        assert_eq!(addresses.own.to_string(), "127.0.0.1:8080");
        assert_eq!(addresses.peer.to_string(), "127.0.0.2:1024");
        assert!(entry.waits_for_accept());
        assert_eq!(entry.unsent, 16);
    }
}
