//! Creates, configures and removes the links of one network namespace. See rtnetlink(7).
//!
//! `nat` builds the route of a sandbox with it. All calls block.

use super::netlink::{ASK, CREATE, Message, Netlink};
use super::netlink::{allow_absence, encode_attribute, encode_nested, encode_text};
use rustix::net::netdevice::name_to_index;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

const VETH_INFO_PEER: u16 = 1;
const INET: u8 = libc::AF_INET as u8;
/// An `ifinfomsg` that selects no link and changes no flag.
const ANY_LINK: [u8; 16] = [0; 16];

/// One end of a link between two namespaces.
#[derive(Clone, Copy)]
pub(super) struct LinkEnd<'a> {
    pub(super) name: &'a str,
    pub(super) mac: [u8; 6],
    pub(super) address: Ipv4Addr,
    pub(super) prefix_len: u8,
}

impl LinkEnd<'_> {
    pub(super) fn format_mac(self) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(":")
    }

    fn encode(self) -> Vec<u8> {
        // By default, the kernel prepares two queues for each CPU, and uses one pair.
        let one = 1u32.to_ne_bytes();
        [
            ANY_LINK.to_vec(),
            encode_text(libc::IFLA_IFNAME, self.name),
            encode_attribute(libc::IFLA_ADDRESS, &self.mac),
            encode_attribute(libc::IFLA_NUM_TX_QUEUES, &one),
            encode_attribute(libc::IFLA_NUM_RX_QUEUES, &one),
        ]
        .concat()
    }
}

/// The links of the namespace in which it was opened.
pub(super) struct Links(Netlink);

impl Links {
    pub(super) fn open() -> io::Result<Self> {
        Netlink::open(None).map(Self)
    }

    /// Creates a pair of links, with `peer` in another namespace.
    pub(super) fn add_pair(
        &mut self,
        own: LinkEnd<'_>,
        peer: LinkEnd<'_>,
        peer_namespace: &File,
    ) -> io::Result<()> {
        let descriptor = peer_namespace.as_raw_fd().to_ne_bytes();
        let namespace = encode_attribute(libc::IFLA_NET_NS_FD, &descriptor);
        let peer = encode_attribute(VETH_INFO_PEER, &[peer.encode(), namespace].concat());
        let kind = encode_text(libc::IFLA_INFO_KIND, "veth");
        let data = encode_nested(libc::IFLA_INFO_DATA, &[&peer]);
        let info = encode_nested(libc::IFLA_LINKINFO, &[&kind, &data]);
        let flags = CREATE | libc::NLM_F_EXCL as u16;
        self.send(libc::RTM_NEWLINK, flags, &[&own.encode(), &info])
    }

    /// Gives a link its address, brings it up, and makes `peer` its permanent neighbour.
    ///
    /// All namespaces of a machine share a small table for learned neighbours.
    pub(super) fn configure(&mut self, own: LinkEnd<'_>, peer: LinkEnd<'_>) -> io::Result<()> {
        let index = name_to_index(&self.0, own.name)?.to_ne_bytes();
        let address: [&[u8]; 4] = [
            &[INET, own.prefix_len, 0, libc::RT_SCOPE_UNIVERSE],
            &index,
            &encode_attribute(libc::IFA_LOCAL, &own.address.octets()),
            &encode_attribute(libc::IFA_ADDRESS, &own.address.octets()),
        ];
        self.send(libc::RTM_NEWADDR, CREATE, &address)?;
        let up = libc::IFF_UP.to_ne_bytes();
        self.send(libc::RTM_SETLINK, ASK, &[&[0; 4], &index, &up, &up])?;
        let neighbour: [&[u8]; 6] = [
            &[INET, 0, 0, 0],
            &index,
            &libc::NUD_PERMANENT.to_ne_bytes(),
            &[0, 0],
            &encode_attribute(libc::NDA_DST, &peer.address.octets()),
            &encode_attribute(libc::NDA_LLADDR, &peer.mac),
        ];
        let flags = CREATE | libc::NLM_F_REPLACE as u16;
        self.send(libc::RTM_NEWNEIGH, flags, &neighbour)
    }

    pub(super) fn add_default_route(&mut self, gateway: Ipv4Addr) -> io::Result<()> {
        let route: [&[u8]; 4] = [
            &[INET, 0, 0, 0, libc::RT_TABLE_MAIN, libc::RTPROT_BOOT],
            &[libc::RT_SCOPE_UNIVERSE, libc::RTN_UNICAST],
            &[0; 4],
            &encode_attribute(libc::RTA_GATEWAY, &gateway.octets()),
        ];
        self.send(libc::RTM_NEWROUTE, CREATE, &route)
    }

    pub(super) fn contains(&mut self, name: &str) -> io::Result<bool> {
        let name = encode_text(libc::IFLA_IFNAME, name);
        let found = self.send(libc::RTM_GETLINK, ASK, &[&ANY_LINK, &name]);
        Ok(allow_absence(found)?.is_some())
    }

    /// Removes a link with its peer, if it exists.
    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        let name = encode_text(libc::IFLA_IFNAME, name);
        allow_absence(self.send(libc::RTM_DELLINK, ASK, &[&ANY_LINK, &name])).map(drop)
    }

    fn send(&mut self, kind: u16, flags: u16, parts: &[&[u8]]) -> io::Result<()> {
        let request = Message::new(kind, flags, parts);
        self.0.exchange(&[request]).map(drop)
    }
}
