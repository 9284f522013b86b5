//! Describes the state of pipes, sockets and terminals through a duplicate of the descriptor.
//! `objects` calls this.
//!
//! Nothing is consumed: contents are copied or peeked at. Each `describe_*` returns words to append
//! to a descriptor's state, so the text starts with a space. States are compared for equality and
//! shown to users.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, RecvFlags, SocketType};
use rustix::pipe::SpliceFlags;

use super::entries::short_hash;

/// The most bytes hashed for each pipe or unix socket: the default capacity of a pipe.
const MAX_PEEK: usize = 64 << 10;
/// Limit of the wait for a pipe's lock.
const PIPE_LOCK_TIME: Duration = Duration::from_millis(500);
const TCP_ESTABLISHED: u8 = 1;
/// The request that opens the file of a bound unix socket as a mere location.
const SIOCUNIXFILE: libc::Ioctl = 0x89E0;
/// The number of counters that `SO_MEMINFO` returns.
const SK_MEMINFO_VARS: usize = 9;

/// An established TCP connection of a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

pub(super) type Connections = BTreeSet<Connection>;

/// Returns the bytes ready to read; for a datagram socket those of the first datagram. None if the
/// descriptor has no such count, like a listening socket.
pub(super) fn count_waiting_bytes(fd: &OwnedFd) -> Option<u64> {
    rustix::io::ioctl_fionread(fd).ok()
}

fn describe_waiting(waiting: Option<u64>) -> String {
    match waiting {
        Some(bytes) => format!(" waiting {bytes}"),
        None => String::new(),
    }
}

/// A blocked `splice` holds the lock of its pipe, and no wait for that lock can be ended. So this
/// looks with `poll`, which takes none, and leaves the contents to a thread that it can abandon.
pub(super) fn describe_pipe(fd: &OwnedFd) -> io::Result<String> {
    let mut ready = [PollFd::new(fd, PollFlags::IN)];
    poll(&mut ready, Some(&Timespec::default()))?;
    // A writing end is never readable. The state of the reading end covers the contents.
    if !ready[0].revents().contains(PollFlags::IN) {
        return Ok(" empty".into());
    }
    let (fd, (sender, receiver)) = (fd.try_clone()?, mpsc::channel());
    thread::Builder::new().spawn(move || {
        let state = describe_pipe_contents(&fd);
        drop(fd);
        sender.send(state)
    })?;
    let state = receiver.recv_timeout(PIPE_LOCK_TIME);
    state.map_err(|_| io::Error::other("a pipe is locked by a blocked call"))?
}

fn describe_pipe_contents(fd: &OwnedFd) -> io::Result<String> {
    let bytes = count_waiting_bytes(fd).unwrap_or(0);
    let (mut reader, writer) = io::pipe()?;
    rustix::pipe::tee(fd, &writer, MAX_PEEK, SpliceFlags::NONBLOCK)?;
    drop(writer);
    let mut contents = Vec::new();
    io::Read::read_to_end(&mut reader, &mut contents)?;
    Ok(format!(" holds {bytes} {}", short_hash(&contents)))
}

/// Describes a socket. An established TCP connection is added to `connections`.
pub(super) fn describe_socket(fd: &OwnedFd, connections: &mut Connections) -> io::Result<String> {
    let waiting = count_waiting_bytes(fd);
    let mut state = describe_waiting(waiting);
    let mut memory = [0u32; SK_MEMINFO_VARS];
    if get_option(fd, libc::SOL_SOCKET, libc::SO_MEMINFO, &mut memory) {
        let received = memory[libc::SK_MEMINFO_RMEM_ALLOC as usize];
        let queued = memory[libc::SK_MEMINFO_WMEM_QUEUED as usize];
        state.push_str(&format!(" queues {received} {queued}"));
    }
    match rustix::net::sockopt::socket_domain(fd) {
        Ok(AddressFamily::INET | AddressFamily::INET6) => {
            state.push_str(&describe_tcp(fd, connections));
        }
        Ok(AddressFamily::UNIX) if holds_datagram(fd) => {
            let text = "a unix socket holds datagrams, and only the first can be seen";
            return Err(io::Error::other(text));
        }
        Ok(AddressFamily::UNIX) if has_waiting_client(fd) => {
            state.push_str(&describe_unseen("waiting clients"));
        }
        Ok(AddressFamily::UNIX) => {
            state.push_str(&describe_socket_file(fd)?);
            state.push_str(&describe_unix_socket(fd, waiting));
        }
        _ => {}
    }
    Ok(state)
}

fn holds_datagram(fd: &OwnedFd) -> bool {
    rustix::net::sockopt::socket_type(fd) == Ok(SocketType::DGRAM)
        && count_waiting_bytes(fd) > Some(0)
}

/// Describes a TCP socket. Its counters reveal new data, so the contents are not read. The text is
/// empty for another protocol.
fn describe_tcp(fd: &OwnedFd, connections: &mut Connections) -> String {
    // SAFETY: a structure of plain numbers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    if !get_option(fd, libc::IPPROTO_TCP, libc::TCP_INFO, &mut info) {
        return String::new();
    }
    if info.tcpi_state == TCP_ESTABLISHED {
        connections.extend(read_connection(fd));
    }
    format!(
        // Of a listening socket, `tcpi_unacked` counts the waiting connections.
        " tcp {} unacknowledged {} received {} acknowledged {}",
        info.tcpi_state, info.tcpi_unacked, info.tcpi_bytes_received, info.tcpi_bytes_acked
    )
}

fn read_connection(fd: &OwnedFd) -> Option<Connection> {
    let local = SocketAddr::try_from(rustix::net::getsockname(fd).ok()?).ok()?;
    let remote = SocketAddr::try_from(rustix::net::getpeername(fd).ok()??).ok()?;
    // An IPv4 address in an IPv6 socket is compared as an IPv4 address.
    let canonical = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
    Some(Connection {
        local: canonical(local),
        remote: canonical(remote),
    })
}

/// Reads a socket option of plain numbers; false if that fails. Older kernels fill only its start.
fn get_option<T>(fd: &OwnedFd, level: i32, name: i32, into: &mut T) -> bool {
    let mut len = size_of::<T>() as libc::socklen_t;
    let at = std::ptr::from_mut(into).cast();
    // SAFETY: `into` has `len` bytes, and the kernel writes no more.
    unsafe { libc::getsockopt(fd.as_raw_fd(), level, name, at, &raw mut len) == 0 }
}

/// Describes state that cannot be read. The text differs each time, so it always counts as changed.
fn describe_unseen(what: &str) -> String {
    static READINGS: AtomicU64 = AtomicU64::new(0);
    format!(
        " unseen {what} {}",
        READINGS.fetch_add(1, Ordering::Relaxed)
    )
}

fn has_waiting_client(fd: &OwnedFd) -> bool {
    let mut ready = [PollFd::new(fd, PollFlags::IN)];
    rustix::net::sockopt::socket_acceptconn(fd) == Ok(true)
        && poll(&mut ready, Some(&Timespec::default())) == Ok(1)
}

/// Describes the file of a bound unix socket. Process images hold its names and permissions.
fn describe_socket_file(fd: &OwnedFd) -> io::Result<String> {
    // SAFETY: the request has no argument, and returns a new descriptor.
    let file = match unsafe { libc::ioctl(fd.as_raw_fd(), SIOCUNIXFILE) } {
        -1 => return Ok(String::new()),
        // SAFETY: nothing else owns that descriptor.
        raw => unsafe { OwnedFd::from_raw_fd(raw) },
    };
    let status = rustix::fs::fstat(&file)?;
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let path = path.as_os_str().as_encoded_bytes();
    let known_names = if path.ends_with(b" (deleted)") { 0 } else { 1 };
    if status.st_nlink > known_names {
        return Ok(describe_unseen("links"));
    }
    let (mode, user, group) = (status.st_mode, status.st_uid, status.st_gid);
    Ok(format!(
        " file {} {mode:o} {user} {group}",
        short_hash(path)
    ))
}

/// Hashes the contents of a unix socket, as far as one peek gets.
fn describe_unix_socket(fd: &OwnedFd, waiting: Option<u64>) -> String {
    // Peeking at an empty socket, or at any `SEQPACKET` socket, would take a pending error away
    // from the sandbox.
    let is_packet = rustix::net::sockopt::socket_type(fd) == Ok(SocketType::SEQPACKET);
    // A peek would also move the peek offset, if the sandbox has set one.
    let mut peek_offset = -1i32;
    get_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, &mut peek_offset);
    if waiting.unwrap_or(0) == 0 || is_packet || peek_offset >= 0 {
        return String::new();
    }
    let mut buffer = vec![0u8; MAX_PEEK];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    match rustix::net::recv(fd, &mut buffer[..], flags) {
        Ok((len, _)) if len > 0 => format!(" holds {}", short_hash(&buffer[..len])),
        _ => String::new(),
    }
}

/// Returns whether a character device is a terminal or the master of one: tty, console, ptmx, ptys.
pub(super) fn is_terminal_major(major: u32) -> bool {
    matches!(major, 4 | 5 | 128..=143)
}

pub(super) fn describe_terminal(fd: &OwnedFd) -> String {
    let mut state = describe_waiting(count_waiting_bytes(fd));
    if let Ok(settings) = rustix::termios::tcgetattr(fd) {
        let hash = short_hash(format!("{settings:?}").as_bytes());
        state.push_str(&format!(" settings {hash}"));
    }
    if let Ok(size) = rustix::termios::tcgetwinsize(fd) {
        state.push_str(&format!(" size {}x{}", size.ws_col, size.ws_row));
    }
    // Only the master side answers this call. `read_process_state` covers the other side.
    if let Ok(group) = rustix::termios::tcgetpgrp(fd) {
        state.push_str(&format!(" foreground {}", group.as_raw_pid()));
    }
    state
}
