//! Reads and fills the queues of TCP sockets, for `save` and `rebuild`.
//!
//! The kernel shows unsent bytes only in its repair mode, and a live connection may stall after
//! that. So these functions move such bytes to the receiver, where they can be read.

use crate::checkpoint::frozen::sockets::{
    Buffer, count_unread, repeat_until, send_all, set_option, with_option, with_room,
};
use crate::checkpoint::repairs::sockets::queued_bytes::MAX_QUEUE_BYTES;
use rustix::io::Errno;
use rustix::net::RecvFlags;
use std::io;
use std::os::fd::OwnedFd;

const PEEK_OFFSET: (i32, i32) = (libc::SOL_SOCKET, libc::SO_PEEK_OFF);
const URGENT_INLINE: (i32, i32) = (libc::SOL_SOCKET, libc::SO_OOBINLINE);
const UNSENT_LIMIT: (i32, i32) = (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT);

/// Sends an acknowledgement that the kernel has delayed.
pub(super) fn acknowledge(receiver: &OwnedFd) -> io::Result<()> {
    set_option(receiver, libc::IPPROTO_TCP, libc::TCP_QUICKACK, 1)
}

fn peek_into(receiver: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    with_option(receiver, PEEK_OFFSET, -1, || {
        match rustix::net::recv(receiver, buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Ok((len, _)) => Ok(len),
            Err(Errno::AGAIN) => Ok(0),
            Err(e) => Err(e.into()),
        }
    })
}

/// Copies the unread bytes of a socket. Fails if urgent data hide some of them.
pub(super) fn peek_unread(receiver: &OwnedFd) -> io::Result<Vec<u8>> {
    let len = with_option(receiver, URGENT_INLINE, 1, || count_unread(receiver))?;
    let mut bytes = vec![0; len.min(MAX_QUEUE_BYTES)];
    // A peek at an empty queue would take a pending error away from the sandbox.
    if len > 0 && peek_into(receiver, &mut bytes)? != len {
        let text = format!(
            "urgent data or more than {} MiB wait in a TCP connection; let them be read",
            MAX_QUEUE_BYTES >> 20
        );
        return Err(io::Error::other(text));
    }
    Ok(bytes)
}

/// Lets a receiver take up to `unsent` more bytes into its queue, until `has_all` says so.
pub(super) fn pull_unsent(
    receiver: &OwnedFd,
    unsent: usize,
    mut has_all: impl FnMut() -> io::Result<bool>,
) -> io::Result<()> {
    with_room(receiver, Buffer::Receive, unsent, || {
        repeat_until(|| {
            // The kernel announces a larger window after a read, even one that takes nothing.
            if count_unread(receiver)? > 0 {
                peek_into(receiver, &mut [0])?;
            }
            acknowledge(receiver)?;
            has_all()
        })
    })
}

/// Takes bytes out of a receiver until `has_all` says that no more are on their way.
pub(super) fn drain(
    receiver: &OwnedFd,
    mut has_all: impl FnMut() -> io::Result<bool>,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    repeat_until(|| {
        loop {
            acknowledge(receiver)?;
            let (is_last, start) = (has_all()?, bytes.len());
            let waiting = count_unread(receiver)?;
            if waiting == 0 {
                return Ok(is_last);
            }
            bytes.resize(start + waiting, 0);
            let (len, _) = rustix::net::recv(receiver, &mut bytes[start..], RecvFlags::DONTWAIT)?;
            bytes.truncate(start + len);
            if len == 0 || bytes.len() > MAX_QUEUE_BYTES {
                return Err(io::Error::other("cannot read the queue of a TCP socket"));
            }
        }
    })?;
    Ok(bytes)
}

/// Sends all bytes, whatever limits the program has set for itself.
pub(super) fn refill(sender: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    with_option(sender, UNSENT_LIMIT, i32::MAX, || send_all(sender, bytes))
}
