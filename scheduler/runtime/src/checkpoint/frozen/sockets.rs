//! Calls on the host's duplicates of a sandbox's sockets, for `tcp` and the modules on unix
//! sockets.
//!
//! None of them blocks: a duplicate shares its flags with the sandbox, which may have set any.

use crate::checkpoint::repairs::files::file_metadata::Owner;
use crate::resources::id_range::IdRange;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use rustix::net::SendFlags;
use rustix::thread::{CapabilitiesSecureBits, set_capabilities_secure_bits};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// The option that tells which buffer sizes a program has set itself.
const SO_BUF_LOCK: i32 = 72;
/// Room in a buffer beyond the bytes that it has to take.
const SPARE_BYTES: usize = 4 << 20;
/// Limit of the time for which the kernel may move the bytes of one socket.
const MOVE_TIME: Duration = Duration::from_secs(10);
const MOVE_POLL: Duration = Duration::from_micros(200);

/// Reads an option that consists of plain numbers. Older kernels fill only its start.
pub(crate) fn get_option<T: Copy>(socket: &OwnedFd, level: i32, name: i32) -> io::Result<T> {
    let mut len = size_of::<T>() as libc::socklen_t;
    // SAFETY: zero is valid for plain numbers, and the kernel writes at most `len` bytes.
    unsafe {
        let mut value: T = std::mem::zeroed();
        let at = (&raw mut value).cast();
        match libc::getsockopt(socket.as_raw_fd(), level, name, at, &raw mut len) {
            0 => Ok(value),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

pub(crate) fn set_option<T>(socket: &OwnedFd, level: i32, name: i32, value: T) -> io::Result<()> {
    let (at, len) = ((&raw const value).cast(), size_of::<T>() as libc::socklen_t);
    // SAFETY: `value` has `len` bytes and outlives the call.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, at, len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Runs `work` while an option has another value. Fine if the socket lacks that option.
pub(crate) fn with_option<T>(
    socket: &OwnedFd,
    (level, name): (i32, i32),
    value: i32,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let own = get_option::<i32>(socket, level, name).unwrap_or(value);
    if own == value {
        return work();
    }
    set_option(socket, level, name, value)?;
    let result = work();
    set_option(socket, level, name, own).and(result)
}

/// One of the two buffers of a socket.
#[derive(Clone, Copy)]
pub(crate) enum Buffer {
    Send,
    Receive,
}

/// Runs `work` while a buffer has room for `bytes` more.
pub(crate) fn with_room<T>(
    socket: &OwnedFd,
    buffer: Buffer,
    bytes: usize,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let (read, force) = match buffer {
        Buffer::Send => (libc::SO_SNDBUF, libc::SO_SNDBUFFORCE),
        Buffer::Receive => (libc::SO_RCVBUF, libc::SO_RCVBUFFORCE),
    };
    let size: i32 = get_option(socket, libc::SOL_SOCKET, read)?;
    let locks: i32 = get_option(socket, libc::SOL_SOCKET, SO_BUF_LOCK)?;
    let more = i32::try_from(bytes + SPARE_BYTES).unwrap_or(i32::MAX);
    set_option(socket, libc::SOL_SOCKET, force, size.saturating_add(more))?;
    let result = work();
    // The kernel doubles the size that it is given.
    set_option(socket, libc::SOL_SOCKET, force, size / 2)?;
    set_option(socket, libc::SOL_SOCKET, SO_BUF_LOCK, locks).and(result)
}

/// Runs `work` while calls on the socket return at once.
pub(crate) fn without_blocking<T>(
    socket: &OwnedFd,
    work: impl FnOnce() -> Result<T, Errno>,
) -> Result<T, Errno> {
    let flags = fcntl_getfl(socket)?;
    fcntl_setfl(socket, flags | OFlags::NONBLOCK)?;
    let result = work();
    fcntl_setfl(socket, flags).and(result)
}

/// Returns whether one of these events is pending.
pub(crate) fn has_event(socket: &OwnedFd, events: PollFlags) -> io::Result<bool> {
    let mut fds = [PollFd::new(socket, events)];
    rustix::io::retry_on_intr(|| poll(&mut fds, Some(&Timespec::default())))?;
    Ok(fds[0].revents().intersects(events))
}

pub(crate) fn count_unread(socket: &OwnedFd) -> io::Result<usize> {
    Ok(rustix::io::ioctl_fionread(socket)? as usize)
}

/// Counts the sent bytes that the peer has not acknowledged (TCP) or read (unix sockets).
pub(crate) fn count_unsent(socket: &OwnedFd) -> io::Result<usize> {
    let mut count: libc::c_int = 0;
    // SAFETY: the call writes one integer.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) } {
        0 => Ok(count.max(0) as usize),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Repeats `step` until it reports that it is done.
pub(crate) fn repeat_until(mut step: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let until = Instant::now() + MOVE_TIME;
    while !step()? {
        if Instant::now() > until {
            let text = "the kernel did not move the bytes of a socket in time";
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        std::thread::sleep(MOVE_POLL);
    }
    Ok(())
}

/// Sends all bytes, whether or not the peer reads.
pub(crate) fn send_all(socket: &OwnedFd, mut bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let (len, flags) = (bytes.len(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    let send = || {
        match rustix::net::send(socket, bytes, flags) {
            Ok(sent) => bytes = &bytes[sent..],
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
        Ok(bytes.is_empty())
    };
    let queued = count_unsent(socket)?;
    with_room(socket, Buffer::Send, queued + len, || repeat_until(send))
}

/// Runs `work` on a thread with the ids of a sandbox's user, which peers of unix sockets then see.
/// The thread keeps its capabilities and the network namespace of its caller.
pub(crate) fn run_as<T: Send>(
    owner: Owner,
    ids: IdRange,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let (user, group) = owner.to_host(ids);
    run_on_own_thread(move || {
        // The kernel forbids memory dumps of the whole process when a thread changes its user.
        let dumpable = rustix::process::dumpable_behavior()?;
        set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
        rustix::thread::set_thread_groups(&[])?;
        rustix::thread::set_thread_res_gid(group, group, group)?;
        rustix::thread::set_thread_res_uid(user, user, user)?;
        let _ = rustix::process::set_dumpable_behavior(dumpable);
        work()
    })
}

/// Runs work that changes its thread for good.
pub(crate) fn run_on_own_thread<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
        let result = thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
