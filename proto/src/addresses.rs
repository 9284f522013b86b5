//! The IP addresses that are not public. A sandbox's router and the host's own requests for a team
//! refuse the same ones.

use std::net::{IpAddr, Ipv4Addr};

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

pub fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let mut ranges = UNREACHABLE.iter().chain(PRIVATE_NETWORKS);
            ranges.all(|(first, prefix)| (ip.to_bits() ^ first.to_bits()) >> (32 - prefix) != 0)
        }
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..0x4000),
    }
}
