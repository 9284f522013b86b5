//! Tells `upkeep` whether the host's routes or nftables have changed, by the kernel's notices.
//!
//! The links of sandboxes and the elements of sets do not count, so a new sandbox causes no repair.

use super::host_routes::{HostRoutes, ListedRoute};
use super::netlink::{DATAGRAM_BYTES, Message, Netlink};
use super::table_requests::name_message;
use crate::error::{Context, Result};
use crate::link_range::LinkRange;
use rustix::net::Protocol;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const ROUTE_GROUPS: u32 = libc::RTMGRP_IPV4_ROUTE as u32;
const NFTABLES_GROUPS: u32 = 1 << (libc::NFNLGRP_NFTABLES - 1);
/// The most datagrams that one call reads from a socket.
const MAX_DATAGRAMS: usize = 4096;
/// The notices of a transaction that changes only elements.
const OF_ELEMENTS: [u16; 3] = [
    name_message(libc::NFT_MSG_NEWSETELEM),
    name_message(libc::NFT_MSG_DELSETELEM),
    name_message(libc::NFT_MSG_NEWGEN),
];

pub(super) struct Changes {
    range: LinkRange,
    of_routes: Netlink,
    /// The kernel may lack nftables.
    of_nftables: Option<Netlink>,
    has_changed: bool,
    /// The host's routes with the time of their reading, until a notice outdates them.
    routes: Option<(Arc<HostRoutes>, Instant)>,
}

impl Changes {
    pub(super) fn subscribe(range: LinkRange) -> Result<Self> {
        let of_routes = open_socket(None, ROUTE_GROUPS);
        Ok(Self {
            range,
            of_routes: of_routes.context(|| "cannot watch the host's routes".into())?,
            of_nftables: open_socket(Some(NETFILTER), NFTABLES_GROUPS).ok(),
            has_changed: false,
            routes: None,
        })
    }

    /// Returns whether there was a change since the last call.
    pub(super) fn take(&mut self) -> bool {
        self.read_notices();
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the host's present routes. Blocks.
    ///
    /// The routes of a link that goes down end without a notice, so a list has a `max_age`.
    pub(super) fn read_routes(&mut self, max_age: Duration) -> Result<Arc<HostRoutes>> {
        self.read_notices();
        match &self.routes {
            Some((routes, read)) if read.elapsed() < max_age => Ok(routes.clone()),
            _ => {
                let routes = Arc::new(HostRoutes::read(self.range)?);
                self.routes = Some((routes.clone(), Instant::now()));
                Ok(routes)
            }
        }
    }

    fn read_notices(&mut self) {
        let is_of_sandbox = |notice: &Message, socket: &Netlink| {
            ListedRoute::parse(notice).is_some_and(|route| route.is_of_sandbox(self.range, socket))
        };
        if has_notice(&mut self.of_routes, is_of_sandbox) {
            self.routes = None;
            self.has_changed = true;
        }
        if let Some(socket) = &mut self.of_nftables {
            self.has_changed |= has_notice(socket, |notice, _| OF_ELEMENTS.contains(&notice.kind));
        }
    }
}

/// Empties a socket. Returns whether a notice counts, or may have been missed.
fn has_notice(socket: &mut Netlink, is_ignored: impl Fn(&Message, &Netlink) -> bool) -> bool {
    let mut buffer = vec![0; DATAGRAM_BYTES];
    let mut has_notice = false;
    for _ in 0..MAX_DATAGRAMS {
        match socket.receive(&mut buffer) {
            Ok(None) => return has_notice,
            Ok(Some(notices)) if notices.iter().all(|notice| is_ignored(notice, socket)) => {}
            _ => has_notice = true,
        }
    }
    true
}

fn open_socket(protocol: Option<Protocol>, groups: u32) -> io::Result<Netlink> {
    let socket = Netlink::open(protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}
