//! Connects the sockets of saved connections again, while their processes are frozen.
//!
//! The kernel's repair mode needs power over the network namespace, which only the host has.

use super::connection::{Connection, End};
use super::peers::{Holder, Peers};
use super::queues::{pull_unsent, refill};
use super::socket_state::{SYN_SENT, read_state};
use crate::checkpoint::frozen::sockets::{
    count_unread, repeat_until, set_option, with_option, without_blocking,
};
use crate::checkpoint::repairs::sockets::queued_bytes::QueuedBytes;
use rustix::io::Errno;
use rustix::net::Shutdown;
use std::io;
use std::os::fd::OwnedFd;

/// Values of the option `TCP_REPAIR`.
const REPAIR_ON: i32 = 1;
const REPAIR_OFF: i32 = 0;
const REPAIR_OFF_SILENTLY: i32 = -1;
/// Values of the option `TCP_REPAIR_QUEUE`.
const RECEIVE_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
/// Where both directions start. Programs cannot see sequence numbers, so any will do.
const FIRST_SEQUENCE: u32 = 1;
/// Options as a handshake on loopback would agree on them, by their codes in TCP: the segment
/// size, a window scale of 10 for both directions, and selective acknowledgements.
const AGREED_OPTIONS: [[u32; 2]; 3] = [[2, 65_464], [3, 10 << 16 | 10], [4, 0]];
/// `tcp_repair_window` with closed windows. The probe at the end of the repair opens them.
const CLOSED_WINDOWS: [u32; 5] = [FIRST_SEQUENCE, 0, 0, 0, FIRST_SEQUENCE];

pub(crate) fn rebuild_connections(
    peers: &Peers<'_>,
    connections: &[Connection],
    queued: &QueuedBytes,
) -> io::Result<()> {
    for connection in connections {
        let (rebuilt, end) = match connection {
            Connection::Accepted(ends) => (rebuild_pair(peers, ends, queued), &ends[0]),
            Connection::Waiting(client) => {
                let bytes = queued.read(client.sent)?;
                (connect_to_listener(peers, client, &bytes), client)
            }
        };
        rebuilt.map_err(|e| {
            let (from, to) = (end.address, end.peer);
            io::Error::other(format!("cannot connect {from} to {to} again: {e}"))
        })?;
    }
    Ok(())
}

fn rebuild_pair(peers: &Peers<'_>, ends: &[End; 2], queued: &QueuedBytes) -> io::Result<()> {
    let sockets = [bind_end(peers, &ends[0])?, bind_end(peers, &ends[1])?];
    for (socket, end) in sockets.iter().zip(ends) {
        for queue in [RECEIVE_QUEUE, SEND_QUEUE] {
            set_tcp_option(socket, libc::TCP_REPAIR_QUEUE, queue)?;
            set_tcp_option(socket, libc::TCP_QUEUE_SEQ, FIRST_SEQUENCE)?;
        }
        without_blocking(socket, || rustix::net::connect(socket, &end.peer))?;
        set_tcp_option(socket, libc::TCP_REPAIR_OPTIONS, AGREED_OPTIONS)?;
        set_tcp_option(socket, libc::TCP_REPAIR_WINDOW, CLOSED_WINDOWS)?;
    }
    // Only now: a packet to an end that does not exist yet would be answered with a reset.
    for (socket, end) in sockets.iter().zip(ends) {
        end_repair(socket, end, REPAIR_OFF)?;
    }
    for (index, end) in ends.iter().enumerate() {
        let (sender, receiver) = (&sockets[index], &sockets[1 - index]);
        let bytes = queued.read(end.sent)?;
        refill(sender, &bytes)?;
        if end.is_delivered && !bytes.is_empty() {
            let has_all = || Ok(count_unread(receiver)? >= bytes.len());
            let pull = || pull_unsent(receiver, bytes.len(), has_all);
            with_option(sender, (libc::IPPROTO_TCP, libc::TCP_CORK), 0, pull)?;
        }
    }
    let mut both = sockets.iter().zip(ends);
    both.try_for_each(|(socket, end)| shut_down(socket, end))
}

/// Connects a client from its old address by an ordinary handshake, and sends its bytes.
pub(super) fn connect_to_listener(peers: &Peers<'_>, client: &End, bytes: &[u8]) -> io::Result<()> {
    let socket = bind_end(peers, client)?;
    end_repair(&socket, client, REPAIR_OFF_SILENTLY)?;
    match without_blocking(&socket, || rustix::net::connect(&socket, &client.peer)) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(e) => return Err(e.into()),
    }
    // A client that found the listener's queue full goes on waiting.
    if bytes.is_empty() && !client.stopped_writing && !client.stopped_reading {
        return Ok(());
    }
    repeat_until(|| Ok(read_state(&socket)? != SYN_SENT))?;
    refill(&socket, bytes)?;
    shut_down(&socket, client)
}

/// Returns the socket of an end: unconnected, in repair mode, and bound to its address.
fn bind_end(peers: &Peers<'_>, end: &End) -> io::Result<OwnedFd> {
    let member = end.member;
    let socket = match end.holder {
        Some(descriptor) => peers.duplicate(Holder { member, descriptor })?,
        None => peers.create_socket(member, end.address.ip())?,
    };
    // This also undoes the shutdown by which CRIU closes a socket.
    rustix::net::connect_unspec(&socket)?;
    // In repair mode a socket may share its port with any other.
    set_tcp_option(&socket, libc::TCP_REPAIR, REPAIR_ON)?;
    match rustix::net::bind(&socket, &end.address) {
        // A live socket that its program has bound keeps its address.
        Ok(()) | Err(Errno::INVAL) => Ok(socket),
        Err(e) => Err(e.into()),
    }
}

fn end_repair(socket: &OwnedFd, end: &End, how: i32) -> io::Result<()> {
    set_tcp_option(socket, libc::TCP_REPAIR, how)?;
    rustix::net::sockopt::set_socket_reuseaddr(socket, end.reuses_address)?;
    rustix::net::sockopt::set_socket_reuseport(socket, end.reuses_port)?;
    Ok(())
}

fn shut_down(socket: &OwnedFd, end: &End) -> io::Result<()> {
    if end.stopped_reading {
        rustix::net::shutdown(socket, Shutdown::Read)?;
    }
    if end.stopped_writing {
        rustix::net::shutdown(socket, Shutdown::Write)?;
    }
    Ok(())
}

fn set_tcp_option<T>(socket: &OwnedFd, name: i32, value: T) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_TCP, name, value)
}
