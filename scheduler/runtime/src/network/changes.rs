//! Tells `upkeep` whether the host's routes or nftables have changed, by the kernel's notices.

use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};
use std::os::fd::OwnedFd;

const ROUTE_GROUPS: u32 = libc::RTMGRP_IPV4_ROUTE as u32;
const NFTABLES_GROUPS: u32 = 1 << (libc::NFNLGRP_NFTABLES - 1);
/// The most notices that one call reads from a socket.
const MAX_NOTICES: usize = 4096;

pub(super) struct Changes(Vec<OwnedFd>);

impl Changes {
    /// Leaves out the notices that the kernel refuses: `upkeep` also has a timer.
    pub(super) fn subscribe() -> Self {
        let sockets = [
            open_socket(None, ROUTE_GROUPS),
            open_socket(Some(NETFILTER), NFTABLES_GROUPS),
        ];
        Self(sockets.into_iter().flatten().collect())
    }

    /// Returns whether there was a change since the last call.
    pub(super) fn take(&self) -> bool {
        let count_notices = |socket: &OwnedFd| {
            let has_notice = || {
                matches!(
                    rustix::io::read(socket, &mut [0u8; 1]),
                    Ok(_) | Err(Errno::NOBUFS)
                )
            };
            (0..MAX_NOTICES).take_while(|_| has_notice()).count()
        };
        self.0.iter().map(count_notices).sum::<usize>() > 0
    }
}

fn open_socket(protocol: Option<Protocol>, groups: u32) -> rustix::io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}
