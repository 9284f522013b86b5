//! The IP addresses that are not public. A sandbox's router and the host's own requests for a team
//! refuse the same ones. [`Reach::allows`] judges each address that a host dials for a caller.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The first address of a network, and the length of its prefix.
pub type Ipv4Range = (Ipv4Addr, u32);

/// Addresses that are never outside: this host, its cloud, link-local, multicast, reserved.
pub const UNREACHABLE: &[Ipv4Range] = &[
    (Ipv4Addr::new(0, 0, 0, 0), 8),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    // Azure serves the protected settings of each machine at this address.
    (Ipv4Addr::new(168, 63, 129, 16), 32),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// Networks inside organisations and clouds.
pub const PRIVATE_NETWORKS: &[Ipv4Range] = &[
    (Ipv4Addr::new(10, 0, 0, 0), 8),
    (Ipv4Addr::new(100, 64, 0, 0), 10),
    (Ipv4Addr::new(172, 16, 0, 0), 12),
    (Ipv4Addr::new(192, 168, 0, 0), 16),
];

/// The metadata services of AWS and GCP, whose addresses are not link-local.
const METADATA_V6: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

/// The addresses that a host may dial for a caller. Link-local addresses are never among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Public,
    Private,
    /// Also the addresses of the host itself.
    Host,
}

/// A host's own knowledge about an address.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standing {
    /// One of the host's interfaces has the address.
    pub is_own: bool,
    /// The host counts the address as private, although it may be public.
    pub is_private: bool,
}

impl Reach {
    /// Judges an address after the resolution of its name.
    pub fn allows(self, ip: IpAddr, standing: Standing) -> bool {
        let ip = ip.to_canonical();
        let needed = if ip.is_loopback() || ip.is_unspecified() {
            Self::Host
        } else if is_unreachable(ip) {
            return false;
        } else if standing.is_own {
            Self::Host
        } else if standing.is_private || !is_public(ip) {
            Self::Private
        } else {
            Self::Public
        };
        self >= needed
    }
}

fn is_within(ip: Ipv4Addr, ranges: &[Ipv4Range]) -> bool {
    let contains =
        |(first, prefix): &Ipv4Range| (ip.to_bits() ^ first.to_bits()) >> (32 - prefix) == 0;
    ranges.iter().any(contains)
}

fn is_unreachable(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => is_within(ip, UNREACHABLE),
        IpAddr::V6(ip) => {
            ip.is_unicast_link_local() || ip.is_multicast() || METADATA_V6.contains(&ip)
        }
    }
}

pub fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => !is_within(ip, UNREACHABLE) && !is_within(ip, PRIVATE_NETWORKS),
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..0x4000),
    }
}
