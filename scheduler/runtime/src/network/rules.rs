//! The packet filters on a sandbox's route, as input for `nft`.
//!
//! A sandbox reaches public addresses, its resolver and the host's name servers. It reaches no
//! service of the host, no other sandbox and no address at which a cloud serves credentials;
//! private networks only if its specification says so. The router's rules ensure that on their own,
//! since a reload of the host's firewall may remove the host's.

use crate::config::Network;
use crate::link_range::{GATEWAY, INNER, LINK_PREFIX, LinkRange};
use ipnet::Ipv4Net;
use std::net::Ipv4Addr;
use tidepool_proto::addresses::{Ipv4Range, PRIVATE_NETWORKS, UNREACHABLE};

const DNS: &str = "meta l4proto { tcp, udp } th dport 53";
/// Keeps TCP segments within the MTU of the host's route, also where ICMP is lost.
const CLAMP_MSS: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";
/// The port in its router at which all TCP of a filtered sandbox arrives.
pub(super) const FILTER_PORT: u16 = 7424;
/// These mark the connections that the daemon makes in place of a sandbox, without and with private
/// networks. Unlike a firewall's mark, a priority takes no part in routing.
pub(super) const PUBLIC_PRIORITY: u32 = 0x7424_0000;
pub(super) const PRIVATE_PRIORITY: u32 = 0x7425_0000;
/// Ends the connections that a sandbox had before it was filtered. Otherwise their clients hang. A
/// client that only waits must get its server's next packet, since its acknowledgement is reset.
pub(super) const RESET_OLD_CONNECTIONS: &str = r#"
    add rule ip tidepool through iifname "inner" meta l4proto tcp reject with tcp reset
    add rule ip tidepool through iifname "outer" meta l4proto tcp ct state established accept
"#;
/// The sets in the host's table: all links of a daemon, and those that may reach private networks.
pub(super) const ALL_LINKS: &str = "links";
pub(super) const PRIVATE_LINKS: &str = "private_links";

/// The facts about the host on which the rules of its routers depend.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct HostFacts {
    pub(super) addresses: Vec<Ipv4Net>,
    name_servers: Vec<Ipv4Addr>,
    private_ranges: Vec<Ipv4Net>,
}

impl HostFacts {
    pub(super) fn new(
        own: &[Ipv4Net],
        range: LinkRange,
        name_servers: Vec<Ipv4Addr>,
        private_ranges: &[Ipv4Net],
    ) -> Self {
        // With the whole range, a new sandbox changes nothing for the others.
        let addresses = Ipv4Net::aggregate(&[own, &[range.0]].concat());
        Self {
            addresses,
            name_servers,
            private_ranges: private_ranges.to_vec(),
        }
    }

    /// Counts the rules of [`build_host_rules`]. A table with another number is replaced.
    pub(super) fn count_host_rules(&self) -> usize {
        16 + 2 * self.name_servers.len()
    }
}

/// Removes a table, whether it exists or not.
fn build_removal(table: &str) -> String {
    format!("add table ip {table}\ndelete table ip {table}\n")
}

fn to_net(&(first, prefix): &Ipv4Range) -> Ipv4Net {
    Ipv4Net::new_assert(first, prefix as u8)
}

pub(super) fn list_unreachable() -> Vec<Ipv4Net> {
    UNREACHABLE.iter().map(to_net).collect()
}

fn list_forbidden(network: Network, host: &HostFacts) -> Vec<Ipv4Net> {
    let mut ranges = list_unreachable();
    if network != Network::PrivateNat {
        ranges.extend(PRIVATE_NETWORKS.iter().map(to_net));
        ranges.extend(&host.private_ranges);
    }
    // `nft` refuses a set whose ranges overlap.
    Ipv4Net::aggregate(&ranges)
}

fn join_ranges(ranges: &[Ipv4Net]) -> String {
    Vec::from_iter(ranges.iter().map(Ipv4Net::to_string)).join(", ")
}

/// Translates the inner address to the router's, and refuses forbidden destinations.
///
/// DNS for a forbidden address goes to the resolver: a checkpoint may name another host's server.
pub(super) fn build_router_rules(network: Network, host: &HostFacts) -> String {
    let forbidden = join_ranges(&list_forbidden(network, host));
    let own = join_ranges(&host.addresses);
    let allow = |server| format!("ip daddr {server} {DNS} accept");
    let name_servers = Vec::from_iter(host.name_servers.iter().map(allow)).join("\n");
    let removal = build_removal("tidepool");
    format!(
        r#"{removal}table ip tidepool {{
            chain names {{
                type nat hook prerouting priority -100
                iifname "outer" accept
                ip daddr {{ {own} }} {DNS} dnat to {GATEWAY}
                {name_servers}
                ip daddr {{ {forbidden} }} {DNS} dnat to {GATEWAY}
            }}
            chain router {{
                type filter hook input priority 0
                iifname "outer" ct state new drop
            }}
            chain through {{
                type filter hook forward priority 0
                iifname "outer" ct state established,related accept
                iifname "outer" drop
                ip daddr {{ {own} }} drop
                {name_servers}
                ip daddr {{ {forbidden} }} drop
            }}
            chain out {{
                type nat hook postrouting priority 100
                oifname "outer" masquerade
            }}
        }}
        "#
    )
}

/// Lists the addresses that no rule of a filtered sandbox opens.
pub(super) fn list_closed(network: Network, host: &HostFacts) -> Vec<Ipv4Net> {
    let inner = vec![Ipv4Net::new_assert(GATEWAY, 30)];
    Ipv4Net::aggregate(&[list_forbidden(network, host), inner, host.addresses.clone()].concat())
}

/// Ends all traffic in the router. UDP goes to a closed port, so that its sender gives up at once.
/// The gate's copy of a SYN has the sandbox's address, and may reach only the router itself.
pub(super) fn build_filter_rules(closed: &[Ipv4Net]) -> String {
    let closed = join_ranges(closed);
    let removal = build_removal("tidepool");
    format!(
        r#"{removal}table ip tidepool {{
            chain inward {{
                type nat hook prerouting priority -100
                iifname "outer" accept
                {DNS} dnat to {GATEWAY}
                meta l4proto {{ tcp, udp }} dnat to {GATEWAY}:{FILTER_PORT}
            }}
            chain router {{
                type filter hook input priority 0
                iifname "outer" ct state new drop
            }}
            chain through {{
                type filter hook forward priority 0; policy drop
            }}
            chain dialed {{
                type filter hook output priority 0
                ip saddr {INNER} accept
                oifname "outer" ip daddr {{ {closed} }} drop
            }}
            chain copied {{
                type filter hook postrouting priority 0
                oifname "outer" ip saddr {INNER} drop
            }}
        }}
        "#
    )
}

/// Translates the router's address to the host's. Also closes those addresses of the host that the
/// router does not know yet, and forbidden addresses that the host has made of public addresses.
pub(super) fn build_host_rules(table: &str, host: &HostFacts) -> String {
    let unreachable = join_ranges(&list_forbidden(Network::PrivateNat, host));
    let forbidden = join_ranges(&list_forbidden(Network::Nat, host));
    let from = format!("iifname @{ALL_LINKS}");
    let to = format!("oifname @{ALL_LINKS}");
    let [public, private] =
        [PUBLIC_PRIORITY, PRIVATE_PRIORITY].map(|mark| format!("meta priority {:x}:0", mark >> 16));
    // With both protocols in one rule, `nft` could not load its own listing again.
    let allow = |server| {
        ["tcp", "udp"].map(|protocol| {
            let query = format!("meta l4proto {protocol} ct original proto-dst 53");
            format!("{from} ct original ip daddr {server} {query} accept")
        })
    };
    let name_servers = Vec::from_iter(host.name_servers.iter().flat_map(allow)).join("\n");
    let removal = build_removal(table);
    format!(
        r#"{removal}table ip {table} {{
            set {ALL_LINKS} {{ type ifname; }}
            set {PRIVATE_LINKS} {{ type ifname; }}
            chain host {{
                type filter hook input priority 0
                {from} ct state established,related accept
                {from} drop
            }}
            chain through {{
                type filter hook forward priority 0
                {from} {CLAMP_MSS}
                {to} {CLAMP_MSS}
                {from} oifname "{LINK_PREFIX}*" drop
                {name_servers}
                {from} ip daddr {{ {unreachable} }} drop
                {from} iifname != @{PRIVATE_LINKS} ip daddr {{ {forbidden} }} drop
                {to} ct state established,related accept
                {to} drop
            }}
            chain out {{
                type nat hook postrouting priority 100
                {from} masquerade
            }}
            chain dialed {{
                type filter hook postrouting priority 0
                {public} ip daddr {{ {forbidden} }} drop
                {public} oifname "lo" drop
                {public} oifname "{LINK_PREFIX}*" drop
                {private} ip daddr {{ {unreachable} }} drop
                {private} oifname "lo" drop
                {private} oifname "{LINK_PREFIX}*" drop
            }}
        }}
        "#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_server_of_azure_is_closed_but_for_names() {
        let server = Ipv4Addr::new(168, 63, 129, 16);
        let host = HostFacts::new(&[], LinkRange::default(), vec![server], &[]);
        for network in [Network::Nat, Network::PrivateNat] {
            assert!(list_closed(network, &host).contains(&Ipv4Net::from(server)));
            for (rules, count) in [
                (build_router_rules(network, &host), 1),
                (build_host_rules("t", &host), 2),
            ] {
                let forward = rules.split("chain ").find(|c| c.starts_with("through"));
                let forward = forward.unwrap().lines();
                let lines = Vec::from_iter(forward.filter(|line| line.contains("168.63.129.16")));
                assert_eq!(lines.len(), 2 * count, "{rules}");
                let (accepts, drops) = lines.split_at(count);
                assert!(accepts.iter().all(|line| line.ends_with(" 53 accept")));
                assert!(drops.iter().all(|line| line.ends_with(" drop")));
            }
        }
    }

    #[test]
    fn count_of_host_rules_equals_their_text() {
        for servers in [vec![], vec![Ipv4Addr::new(192, 0, 2, 1)]] {
            let host = HostFacts::new(&[], LinkRange::default(), servers, &[]);
            let rules = build_host_rules("t", &host);
            let count = rules
                .lines()
                .filter(|line| line.contains("ifname @") || line.contains("meta priority"))
                .count();
            assert_eq!(count, host.count_host_rules());
        }
    }
}
