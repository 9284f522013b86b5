//! Holds back the handshakes of a filtered sandbox until the host has decided about each.
//!
//! The router's listener ignores a SYN from the sandbox. A packet socket shows that SYN to the
//! daemon, which then sends it again through the router's loopback, or answers it with a reset.

use crate::link_range::INNER;
use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX};
use libc::{BPF_MSH, BPF_RET, BPF_W, sock_filter};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

use super::resolv_conf::DNS_PORT;

/// A further SYN is dropped, and its client sends it again.
const MAX_UNDECIDED: usize = 512;
const MAX_REMEMBERED: usize = 1024;
const ERROR_PAUSE: Duration = Duration::from_millis(50);
/// The longest headers of IP and TCP together.
const HEADER_BYTES: usize = 120;
const TCP_BYTES: usize = 20;
const TCP: u8 = 6;
/// The place of the flags in a TCP header, and three of them.
const FLAGS: u32 = 13;
const SYN: u32 = 0x02;
const RST: u32 = 0x04;
const ACK: u32 = 0x10;
const LOOPBACK_INDEX: u32 = 1;

const fn step(code: u32, k: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

/// Skips `count` steps unless the accumulator is `k`.
const fn skip_unless(k: u32, count: u8) -> sock_filter {
    sock_filter {
        jf: count,
        ..step(BPF_JMP | BPF_JEQ, k)
    }
}

/// For a packet socket: takes the headers of each SYN.
const TAKE_SYN: [sock_filter; 8] = [
    step(BPF_LD | BPF_B | BPF_ABS, 9),
    skip_unless(TCP as u32, 5),
    step(BPF_LDX | BPF_B | BPF_MSH, 0),
    step(BPF_LD | BPF_B | BPF_IND, FLAGS),
    step(BPF_ALU | BPF_AND, SYN | RST | ACK),
    skip_unless(SYN, 1),
    step(BPF_RET, HEADER_BYTES as u32),
    step(BPF_RET, 0),
];

/// For a listener: takes a SYN only from the loopback.
const IGNORE_SYN: [sock_filter; 7] = [
    step(BPF_LD | BPF_B | BPF_ABS, FLAGS),
    step(BPF_ALU | BPF_AND, SYN | ACK),
    skip_unless(SYN, 2),
    step(
        BPF_LD | BPF_W | BPF_ABS,
        (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX) as u32,
    ),
    skip_unless(LOOPBACK_INDEX, 1),
    step(BPF_RET, u32::MAX),
    step(BPF_RET, 0),
];

fn check_status(status: libc::c_int) -> io::Result<()> {
    if status == 0 {
        return Ok(());
    }
    Err(io::Error::last_os_error())
}

fn attach_filter(socket: &impl AsRawFd, steps: &[sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_ptr().cast_mut(),
    };
    // SAFETY: the kernel only reads the program and its steps, and both outlive the call.
    check_status(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size_of_val(&program) as libc::socklen_t,
        )
    })
}

/// The sockets of a gate.
pub(super) struct Gate {
    packets: OwnedFd,
    sender: OwnedFd,
}

impl Gate {
    /// The calling thread must be in the router's namespace.
    pub(super) fn open(listener: &impl AsRawFd) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let open = |family, kind, protocol| rustix::net::socket_with(family, kind, flags, protocol);
        let sender = open(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW))?;
        let packets = open(AddressFamily::PACKET, SocketType::DGRAM, None)?;
        attach_filter(&packets, &TAKE_SYN)?;
        let link = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_IP as u16).to_be(),
            sll_ifindex: rustix::net::netdevice::name_to_index(&sender, "inner")? as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of_val(&link) as libc::socklen_t;
        // SAFETY: the address has the given length, and outlives the call.
        check_status(unsafe { libc::bind(packets.as_raw_fd(), (&raw const link).cast(), length) })?;
        attach_filter(listener, &IGNORE_SYN)?;
        Ok(Self { packets, sender })
    }

    /// See [`super::router::Router::answer_handshakes`].
    pub(super) async fn serve<F>(&self, decide: impl Fn(SocketAddrV4) -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let packets = self.packets.try_clone()?;
        // SAFETY: an owned descriptor stays open and the same.
        let packets = unsafe { AsyncFd::register_with_interest(packets, Interest::READABLE) }?;
        let (mut decisions, mut undecided) = (JoinSet::new(), HashSet::new());
        // A client may repeat its SYN while the decision is made.
        let mut admitted = VecDeque::new();
        loop {
            tokio::select! {
                Some(Ok((syn, decision))) = decisions.join_next() => {
                    let (syn, decision): (Syn, io::Result<()>) = (syn, decision);
                    undecided.remove(&syn.id());
                    match decision {
                        Ok(()) => {
                            admitted.truncate(MAX_REMEMBERED);
                            admitted.push_front(syn.id());
                            self.admit(&syn);
                        }
                        Err(e) if e.kind() == io::ErrorKind::TimedOut => {}
                        Err(_) => self.send(*syn.to.ip(), INNER, &syn.build_reset()),
                    }
                }
                syn = receive_syn(&packets) => {
                    if admitted.contains(&syn.id()) {
                        self.admit(&syn);
                    } else if undecided.len() < MAX_UNDECIDED && undecided.insert(syn.id()) {
                        let decision = decide(syn.to);
                        decisions.spawn(async move { (syn, decision.await) });
                    }
                }
            }
        }
    }

    /// The router has seen the first SYN, and so leads this copy to its listener too.
    fn admit(&self, syn: &Syn) {
        self.send(INNER, *syn.to.ip(), &syn.header);
    }

    /// After a failure, the client repeats its SYN.
    fn send(&self, from: Ipv4Addr, to: Ipv4Addr, tcp: &[u8]) {
        let (packet, to) = (build_packet(from, to, tcp), SocketAddrV4::new(to, 0));
        let _ = rustix::net::sendto(&self.sender, &packet, SendFlags::empty(), &to);
    }
}

async fn receive_syn(packets: &AsyncFd<OwnedFd>) -> Syn {
    let mut packet = [0; HEADER_BYTES];
    loop {
        let receive = |fd: &OwnedFd| Ok(rustix::net::recv(fd, &mut packet, RecvFlags::empty())?.0);
        match packets.async_io(Interest::READABLE, receive).await {
            Ok(length) => match Syn::parse(&packet[..length]) {
                // The resolver has a listener of its own.
                Some(syn) if syn.to.port() != DNS_PORT => return syn,
                _ => {}
            },
            // The link is down.
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    }
}

struct Syn {
    to: SocketAddrV4,
    /// The TCP header with its options. Data of TCP Fast Open comes again after the handshake.
    header: Vec<u8>,
}

impl Syn {
    fn parse(packet: &[u8]) -> Option<Self> {
        let ip: &[u8; 20] = packet.first_chunk()?;
        let is_later_fragment = u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff != 0;
        let tcp = packet.get(usize::from(ip[0] & 0xf) * 4..)?;
        let header = tcp.get(..usize::from(tcp.get(12)? >> 4) * 4)?;
        if is_later_fragment || ip[12..16] != INNER.octets() || header.len() < TCP_BYTES {
            return None;
        }
        let port = u16::from_be_bytes([header[2], header[3]]);
        Some(Self {
            to: SocketAddrV4::new([ip[16], ip[17], ip[18], ip[19]].into(), port),
            header: header.to_vec(),
        })
    }

    fn sequence(&self) -> u32 {
        u32::from_be_bytes([4, 5, 6, 7].map(|at| self.header[at]))
    }

    /// Is equal for a SYN and its repetition.
    fn id(&self) -> (SocketAddrV4, [u8; 2], u32) {
        (self.to, [self.header[0], self.header[1]], self.sequence())
    }

    fn build_reset(&self) -> Vec<u8> {
        let (from, to) = (&self.header[2..4], &self.header[..2]);
        let acknowledged = self.sequence().wrapping_add(1).to_be_bytes();
        let length_and_flags = [(TCP_BYTES as u8 / 4) << 4, (RST | ACK) as u8];
        [from, to, &[0; 4], &acknowledged, &length_and_flags, &[0; 6]].concat()
    }
}

/// Sets the checksum of TCP. The kernel sets the length and the checksum of IP.
fn build_packet(from: Ipv4Addr, to: Ipv4Addr, tcp: &[u8]) -> Vec<u8> {
    let (addresses, mut tcp) = ([from.octets(), to.octets()].concat(), tcp.to_vec());
    tcp[16..18].fill(0);
    let summed = [&addresses[..], &[0, TCP, 0, tcp.len() as u8], &tcp].concat();
    let read_word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair[1]]));
    let sum: u32 = summed.chunks(2).map(read_word).sum();
    let fold = |sum: u32| (sum & 0xffff) + (sum >> 16);
    tcp[16..18].copy_from_slice(&(!(fold(fold(sum)) as u16)).to_be_bytes());
    [
        &[0x45, 0, 0, 0, 0, 0, 0, 0, 64, TCP, 0, 0],
        &addresses[..],
        &tcp,
    ]
    .concat()
}
