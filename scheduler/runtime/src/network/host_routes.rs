//! Reads the host's addresses, routes and links.

use super::netlink::{LIST, Message, Netlink, find_attributes};
use crate::error::{Context, Result};
use crate::link_range::{LINK_PREFIX, LinkRange};
use ipnet::Ipv4Net;
use rustix::io::Errno;
use rustix::net::netdevice::index_to_name;
use std::collections::BTreeSet;

/// The `rtmsg` that asks for the IPv4 routes of all tables.
const ALL_ROUTES: [u8; 12] = [libc::AF_INET as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// The routes of the host, without those of the links to routers within the daemon's range.
#[derive(Default)]
pub(super) struct HostRoutes {
    /// The addresses at which the host itself receives packets.
    pub(super) own: Vec<Ipv4Net>,
    /// The destinations of all routes but the default ones.
    pub(super) destinations: Vec<Ipv4Net>,
    /// The interfaces of the default routes.
    pub(super) uplinks: BTreeSet<String>,
}

impl HostRoutes {
    /// Blocks.
    pub(super) fn read(range: LinkRange) -> Result<Self> {
        let cannot_read = || "cannot read the host's routes".to_owned();
        let mut socket = Netlink::open(None).context(cannot_read)?;
        let request = Message::new(libc::RTM_GETROUTE, LIST, &[&ALL_ROUTES]);
        let listed = socket.exchange(&[request]).context(cannot_read)?;
        let mut routes = Self::default();
        for route in listed.iter().filter_map(ListedRoute::parse) {
            if route.destination.prefix_len() == 0 {
                let name = route.link.and_then(|i| index_to_name(&socket, i).ok());
                routes.uplinks.extend(name);
            } else if !route.is_of_sandbox(range, &socket) {
                routes.destinations.push(route.destination);
                routes.own.extend(route.is_own.then_some(route.destination));
            }
        }
        Ok(routes)
    }
}

/// A route in a list or a notice of the kernel.
pub(super) struct ListedRoute {
    destination: Ipv4Net,
    /// The host itself receives the packets.
    is_own: bool,
    link: Option<u32>,
}

impl ListedRoute {
    /// Returns nothing for an entry of the kernel's cache.
    pub(super) fn parse(message: &Message) -> Option<Self> {
        let (header, attributes) = message.body.split_first_chunk::<12>()?;
        let [_, prefix_len, _, _, _, _, _, kind, flags @ ..] = *header;
        if u32::from_ne_bytes(flags) & libc::RTM_F_CLONED != 0 {
            return None;
        }
        let find = |kind| <[u8; 4]>::try_from(find_attributes(attributes, kind).next()?).ok();
        let address = find(libc::RTA_DST).unwrap_or_default();
        Some(Self {
            destination: Ipv4Net::new(address.into(), prefix_len).ok()?,
            is_own: matches!(kind, libc::RTN_LOCAL | libc::RTN_BROADCAST),
            link: find(libc::RTA_OIF).map(u32::from_ne_bytes),
        })
    }

    /// Returns whether the route lies within `range`, on a link to a router or on a removed link.
    pub(super) fn is_of_sandbox(&self, range: LinkRange, socket: &Netlink) -> bool {
        let is_sandbox_link = |index| match index_to_name(socket, index) {
            Ok(name) => name.starts_with(LINK_PREFIX),
            Err(e) => e == Errno::NODEV,
        };
        range.0.contains(&self.destination) && self.link.is_some_and(is_sandbox_link)
    }
}

/// Lists the host's links to routers, also those of other daemons.
pub(super) fn list_sandbox_links() -> Result<BTreeSet<String>> {
    // `/sys/class/net` may show another network namespace.
    let path = "/proc/thread-self/net/dev";
    let table = std::fs::read(path).context(|| format!("cannot read {path}"))?;
    let table = String::from_utf8_lossy(&table);
    let names = table
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names
        .filter(|name| name.starts_with(LINK_PREFIX))
        .map(String::from)
        .collect())
}
