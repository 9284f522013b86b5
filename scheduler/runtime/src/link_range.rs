//! The addresses on a sandbox's route: the fixed inner ones, and those of its link to the host.

use ipnet::Ipv4Net;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// The sandbox's address, and its router's address on the link between them.
pub const INNER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The start of the names of the host's links to routers.
pub(crate) const LINK_PREFIX: &str = "tpo";
/// Pairs are numbered from here in every range, so all daemons and releases agree on their claims.
const PAIR_ZERO: u32 = Ipv4Addr::new(100, 64, 0, 0).to_bits();
/// This host, the inner link, loopback, the services of clouds, multicast.
const RESERVED: [&str; 5] = [
    "0.0.0.0/8",
    "10.77.0.0/30",
    "127.0.0.0/8",
    "169.254.168.0/22",
    "224.0.0.0/3",
];

/// The addresses for the links between a host and the routers of its sandboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkRange(pub(crate) Ipv4Net);

/// The addresses of one link.
pub(crate) struct AddressPair {
    pub(crate) host: Ipv4Addr,
    pub(crate) router: Ipv4Addr,
}

impl AddressPair {
    pub(crate) fn new(number: u32) -> Self {
        let first = PAIR_ZERO.wrapping_add(number * 2);
        Self {
            host: first.into(),
            router: (first + 1).into(),
        }
    }
}

impl LinkRange {
    pub(crate) fn count_pairs(self) -> u32 {
        1 << (31 - self.0.prefix_len())
    }

    /// Returns the number of the pair at `index`, unless a route within this range leads there.
    pub(crate) fn offer_pair(self, index: u32, routes: &[Ipv4Net]) -> Option<u32> {
        let first = self.0.network().to_bits() + index * 2;
        let pair = Ipv4Net::new_assert(first.into(), 31);
        let is_used = routes
            .iter()
            .any(|route| self.0.contains(route) && overlaps(*route, pair));
        (!is_used).then_some(first.wrapping_sub(PAIR_ZERO) / 2)
    }
}

impl Default for LinkRange {
    /// Link-local addresses are closed to sandboxes anyway, and lie outside the ranges of VPNs.
    fn default() -> Self {
        Self(Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 64, 0), 18))
    }
}

impl FromStr for LinkRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = text.parse::<Ipv4Net>().ok();
        let range =
            range.filter(|net| (10..=30).contains(&net.prefix_len()) && *net == net.trunc());
        let range = range.ok_or("use an IPv4 network from /10 to /30, such as 10.213.0.0/16")?;
        let mut reserved = RESERVED.into_iter().filter_map(parse_network);
        match reserved.find(|net| overlaps(*net, range)) {
            Some(net) => Err(format!("choose a range outside {net}, which is reserved")),
            None => Ok(Self(range)),
        }
    }
}

impl fmt::Display for LinkRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses an address with or without the length of a prefix.
pub(crate) fn parse_network(text: &str) -> Option<Ipv4Net> {
    let address = text.parse::<Ipv4Addr>().ok();
    address.map(Ipv4Net::from).or_else(|| text.parse().ok())
}

fn overlaps(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}
