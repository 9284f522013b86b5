//! Reads the addresses, files and waiting clients of unix sockets, for `socket_files` and
//! `unix_clients`.

use crate::checkpoint::frozen::sandbox::{FrozenSandbox, own_link};
use crate::checkpoint::frozen::sockets::{get_option, without_blocking};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, netlink,
};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

/// The request that opens the file of a bound socket as a mere location.
const SIOCUNIXFILE: libc::Ioctl = 0x89E0;
/// The kernel's interface for socket diagnosis: the request, the flag that asks for waiting
/// clients, and the attribute with them.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SHOW_WAITING: u32 = 8;
const ATTRIBUTE_WAITING: u16 = 3;
/// The length of the headers before the attributes of an answer.
const HEADERS_LEN: usize = 32;

pub(crate) fn is_unix(socket: &OwnedFd) -> io::Result<bool> {
    Ok(get_option::<i32>(socket, libc::SOL_SOCKET, libc::SO_DOMAIN)? == libc::AF_UNIX)
}

/// Clears the error of each unix socket whose peer has closed with unread bytes. CRIU would take
/// the error and fail, and nothing can set it again. The program sees the connection's end instead.
pub(crate) fn clear_resets(sandbox: &FrozenSandbox) -> io::Result<()> {
    for holders in sandbox.sockets.values() {
        let socket = sandbox.duplicate(holders[0])?;
        if is_unix(&socket)? {
            get_option::<i32>(&socket, libc::SOL_SOCKET, libc::SO_ERROR)?;
        }
    }
    Ok(())
}

/// Finds a process with a unix socket whose peer is a living process outside the sandbox.
pub(crate) fn find_outside_connection(sandbox: &FrozenSandbox) -> Option<i32> {
    let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let own = namespace(*sandbox.pids.values().next()?);
    let mut holders = sandbox.sockets.values().map(|all| all[0]);
    let found = holders.find(|holder| {
        let socket = sandbox.duplicate(*holder);
        // The first field of `ucred`.
        let peer = socket.and_then(|s| get_option::<i32>(&s, libc::SOL_SOCKET, libc::SO_PEERCRED));
        peer.ok()
            .and_then(namespace)
            .is_some_and(|other| Some(other) != own)
    });
    found.map(|holder| holder.pid)
}

/// The address of a unix socket.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum UnixAddress {
    Unnamed,
    Abstract(Vec<u8>),
    Path(OsString),
}

/// Not by rustix, which panics at a path that fills the whole structure.
pub(crate) fn read_address(socket: &OwnedFd) -> io::Result<UnixAddress> {
    let mut raw = [0u8; size_of::<libc::sockaddr_storage>()];
    let mut len = raw.len() as libc::socklen_t;
    // SAFETY: `raw` has `len` bytes.
    if unsafe { libc::getsockname(socket.as_raw_fd(), raw.as_mut_ptr().cast(), &raw mut len) } != 0
    {
        return Err(io::Error::last_os_error());
    }
    let name = raw.get(size_of::<libc::sa_family_t>()..len as usize);
    Ok(match name.unwrap_or_default() {
        [] => UnixAddress::Unnamed,
        [0, name @ ..] => UnixAddress::Abstract(name.to_vec()),
        [path @ .., 0] | path => UnixAddress::Path(OsString::from_vec(path.to_vec())),
    })
}

/// Opens the file to which a socket is bound, whatever its name is by now.
pub(crate) fn open_socket_file(socket: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: the request has no argument, and returns a new descriptor.
    unsafe {
        match libc::ioctl(socket.as_raw_fd(), SIOCUNIXFILE) {
            -1 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd)),
        }
    }
}

/// Connects `socket` to `target`, even if the file of `target` has no name any more.
pub(crate) fn connect_to(socket: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let file;
    let address = if let UnixAddress::Abstract(name) = read_address(target)? {
        SocketAddrUnix::new_abstract_name(&name)?
    } else {
        file = open_socket_file(target)?;
        SocketAddrUnix::new(own_link(&file))?
    };
    let connect = || rustix::net::connect(socket, &address);
    Ok(without_blocking(socket, connect)?)
}

/// Lists the inodes of the clients that wait at a listener, in order; 0 for a closed one. The
/// calling thread must be in the listener's network namespace.
pub(crate) fn list_waiting_clients(listener_inode: u64) -> io::Result<Vec<u64>> {
    let (flags, protocol) = (SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG));
    let kernel =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    let mut request = 40u32.to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0; 8]);
    request.extend([libc::AF_UNIX as u8, 0, 0, 0]);
    // Any state, this inode, its waiting clients, and no cookie.
    for word in [!0, listener_inode as u32, SHOW_WAITING, !0, !0] {
        request.extend(word.to_ne_bytes());
    }
    rustix::net::send(&kernel, &request, SendFlags::empty())?;
    let mut answer = vec![0; 64 << 10];
    let (len, _) = rustix::net::recv(&kernel, &mut answer[..], RecvFlags::DONTWAIT)?;
    parse_waiting_clients(&answer[..len])
        .ok_or_else(|| io::Error::other("the kernel does not list the clients of a unix socket"))
}

fn parse_waiting_clients(answer: &[u8]) -> Option<Vec<u64>> {
    let read_u16 = |bytes: &[u8], at| Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    if read_u16(answer, 4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let mut rest = answer.get(HEADERS_LEN..)?;
    loop {
        let len = usize::from(read_u16(rest, 0)?);
        let content = rest.get(4..len)?;
        if read_u16(rest, 2)? == ATTRIBUTE_WAITING {
            let inodes = content.as_chunks().0.iter();
            return Some(inodes.map(|w| u32::from_ne_bytes(*w).into()).collect());
        }
        rest = rest.get(len.next_multiple_of(4)..)?;
    }
}
