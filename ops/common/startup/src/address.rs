//! Addresses in options, with a host name or an IP address.
//!
//! A server listens on one IP address, and the members of a cluster know each other by it. So
//! servers and store clients choose alike: IPv4 if a name has it, else IPv6.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

/// The limit of DNS.
const MAX_NAME_BYTES: usize = 253;

/// The reason why an address cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("{0:?} is not HOST:PORT, such as host-1:7440, 10.0.0.1:7440 or [fd00::1]:7440")]
    Malformed(String),
    #[error("cannot resolve {address}: {cause}")]
    Unresolved { address: Address, cause: io::Error },
    #[error(
        "{address} resolves to {found}, which other machines cannot reach; \
         give an IP address, or correct the name in /etc/hosts"
    )]
    OnlyLoopback { address: Address, found: SocketAddr },
    #[error("this machine has no route to any store node")]
    NoRoute,
}

/// A `HOST:PORT`. Parsing it asks no name server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    Ip(SocketAddr),
    Name { host: String, port: u16 },
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if let Ok(addr) = text.parse() {
            return Ok(Self::Ip(addr));
        }
        let parts = text.rsplit_once(':').filter(|(host, _)| is_host_name(host));
        let name = parts.and_then(|(host, port)| {
            let (host, port) = (host.to_owned(), port.parse().ok()?);
            Some(Self::Name { host, port })
        });
        name.ok_or_else(|| AddressError::Malformed(text.to_owned()))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(addr) => addr.fmt(f),
            Self::Name { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

fn is_host_name(host: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    // The resolver would read a mistyped IP address, such as 10.0.1, as another one.
    let is_numeric = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let mut labels = host.strip_suffix('.').unwrap_or(host).split('.');
    host.len() <= MAX_NAME_BYTES && !is_numeric && labels.all(is_label)
}

impl Address {
    /// Returns at least one IP address, all of one family.
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let found = tokio::net::lookup_host(self.to_string()).await;
        self.choose_family(found)
    }

    fn choose_family(
        &self,
        found: io::Result<impl Iterator<Item = SocketAddr>>,
    ) -> Result<Vec<SocketAddr>, AddressError> {
        let unresolved = |cause| AddressError::Unresolved {
            address: self.clone(),
            cause,
        };
        let (v4, v6): (Vec<_>, Vec<_>) = found.map_err(unresolved)?.partition(SocketAddr::is_ipv4);
        let chosen = [v4, v6].into_iter().find(|family| !family.is_empty());
        chosen.ok_or_else(|| unresolved(io::Error::other("the name has no address")))
    }

    /// Chooses the address to listen on. Debian gives a machine's own name the address 127.0.1.1,
    /// and a member that announced it would be out of its peers' reach.
    fn choose_own(&self, found: &[SocketAddr]) -> Result<SocketAddr, AddressError> {
        let means_loopback = match self {
            Self::Ip(_) => true,
            Self::Name { host, .. } => host.split('.').any(|label| label.ends_with("localhost")),
        };
        let is_usable = |addr: &&SocketAddr| means_loopback || !addr.ip().is_loopback();
        let usable = found.iter().find(is_usable).copied();
        usable.ok_or_else(|| AddressError::OnlyLoopback {
            address: self.clone(),
            found: found[0],
        })
    }
}

/// Parses and resolves an address of this machine, as the `value_parser` of an option.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, AddressError> {
    let address: Address = text.parse()?;
    let found = address.choose_family(text.to_socket_addrs())?;
    address.choose_own(&found)
}

/// Resolves the addresses of servers of which any one will do. Fails only if none resolves.
pub async fn resolve_any(addresses: &[Address]) -> Result<Vec<SocketAddr>, AddressError> {
    let (mut resolved, mut failure) = (Vec::new(), None);
    for address in addresses {
        match address.resolve().await {
            Ok(found) => resolved.extend(found),
            Err(e) => {
                tracing::warn!(error = %e, "skipping an address");
                failure = Some(e);
            }
        }
    }
    match failure {
        Some(e) if resolved.is_empty() => Err(e),
        _ => Ok(resolved),
    }
}

/// Returns the distinct addresses of those names that have any now.
pub async fn resolve_all(addresses: &[Address]) -> Vec<SocketAddr> {
    let mut resolved = BTreeSet::new();
    for address in addresses {
        resolved.extend(address.resolve().await.unwrap_or_default());
    }
    resolved.into_iter().collect()
}

/// Finds the address from which this machine reaches its store's nodes. No packet is sent.
pub async fn find_own_address(nodes: &[Address]) -> Result<IpAddr, AddressError> {
    let (mut targets, mut failure) = (Vec::new(), None);
    for node in nodes {
        match node.resolve().await {
            Ok(addrs) => targets.extend(addrs),
            Err(e) => failure = Some(e),
        }
    }
    // The way to another machine comes first: this machine's own name may lead to Docker's bridge.
    targets.sort_by_cached_key(|target| is_local(target.ip()));
    let sources = Vec::from_iter(targets.iter().filter_map(find_source));
    // The machine's own name may lead to loopback, which serves only if all nodes are there.
    match (sources.iter().find(|ip| !ip.is_loopback()), failure) {
        (Some(ip), _) => Ok(*ip),
        (None, Some(failure)) => Err(failure),
        (None, None) => sources.first().copied().ok_or(AddressError::NoRoute),
    }
}

/// Returns whether this machine has the address. No packet is sent.
pub fn is_local(ip: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, any address can be bound, but only an own one has a route.
    let socket = UdpSocket::bind((ip, 0));
    socket.is_ok_and(|socket| {
        socket
            .local_addr()
            .and_then(|own| socket.connect(own))
            .is_ok()
    })
}

fn find_source(target: &SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_all(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn names_and_ip_addresses_round_trip() {
        for text in ["10.0.0.1:1", "[::1]:7440", "a:0", "host-1.example.:65535"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_address_is_refused_with_its_text() {
        let long = format!("{}:1", "a".repeat(254));
        let bad_ports = ["", "host", "host:", "host:65536", "host:http"];
        let bad_hosts = [":1", "::1:1", "10.0.1:1", "a..b:1", "a b:1", "http://a:1"];
        for text in bad_ports.into_iter().chain(bad_hosts).chain([&*long]) {
            let error = text.parse::<Address>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{text:?} is not HOST:PORT")));
        }
    }

    #[test]
    fn name_with_both_families_resolves_to_ipv4() {
        let address: Address = "a:1".parse().unwrap();
        let choose = |texts| address.choose_family(Ok(parse_all(texts).into_iter()));
        let both = choose(&["[fd00::1]:1", "10.0.0.1:1", "10.0.0.2:1"]);
        assert_eq!(both.unwrap(), parse_all(&["10.0.0.1:1", "10.0.0.2:1"]));
        let v6 = ["[fd00::1]:1"];
        assert_eq!(choose(&v6).unwrap(), parse_all(&v6));
        let none = choose(&[]).unwrap_err().to_string();
        assert_eq!(none, "cannot resolve a:1: the name has no address");
    }

    #[test]
    fn own_name_that_leads_only_to_loopback_is_refused() {
        let address: Address = "host-1:1".parse().unwrap();
        let found = parse_all(&["127.0.1.1:1", "10.0.0.1:1"]);
        assert_eq!(address.choose_own(&found).unwrap(), found[1]);
        let error = address.choose_own(&found[..1]).unwrap_err().to_string();
        assert!(error.contains("resolves to 127.0.1.1:1"), "{error}");
    }

    #[tokio::test]
    async fn localhost_resolves_to_loopback() {
        let loopback = parse_all(&["127.0.0.1:7"])[0];
        assert_eq!(parse_listen_address("localhost:7").unwrap(), loopback);
        assert_eq!(parse_listen_address("127.0.0.1:7").unwrap(), loopback);
        let found = resolve_any(&["localhost:7".parse().unwrap()]).await;
        assert_eq!(found.unwrap()[0], loopback);
    }
}
