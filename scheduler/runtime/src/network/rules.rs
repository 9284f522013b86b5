//! The packet filters on a sandbox's route, as input for `nft`.
//!
//! A sandbox reaches public addresses, its resolver and the host's name servers. It reaches no
//! service of the host, no other sandbox and no link-local address, where clouds serve credentials;
//! private networks only if its specification says so. The router's rules ensure that on their own,
//! since a reload of the host's firewall may remove the host's.

use crate::config::Network;
use crate::link_range::{GATEWAY, INNER, LINK_PREFIX, LinkRange};
use ipnet::Ipv4Net;
use std::net::Ipv4Addr;
use tidepool_proto::addresses::{PRIVATE_NETWORKS, UNREACHABLE};

const DNS: &str = "meta l4proto { tcp, udp } th dport 53";
/// Keeps TCP segments within the MTU of the host's route, also where ICMP is lost.
const CLAMP_MSS: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";
/// The port in its router at which all TCP of a filtered sandbox arrives.
pub(super) const FILTER_PORT: u16 = 7424;
/// The number of rules in [`build_host_rules`]. A table with another number is replaced.
pub(super) const HOST_RULES: usize = 8;

/// The facts about the host on which the rules of its routers depend.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct HostFacts {
    addresses: Vec<Ipv4Net>,
    name_servers: Vec<Ipv4Addr>,
}

impl HostFacts {
    pub(super) fn new(own: &[Ipv4Net], range: LinkRange, name_servers: Vec<Ipv4Addr>) -> Self {
        // With the whole range, a new sandbox changes nothing for the others.
        let addresses = Ipv4Net::aggregate(&[own, &[range.0]].concat());
        Self {
            addresses,
            name_servers,
        }
    }
}

/// Removes a table, whether it exists or not.
pub(super) fn build_removal(table: &str) -> String {
    format!("add table ip {table}\ndelete table ip {table}\n")
}

fn list_forbidden(network: Network) -> String {
    let private = match network {
        Network::PrivateNat => &[],
        Network::Nat | Network::None => PRIVATE_NETWORKS,
    };
    let ranges = UNREACHABLE.iter().chain(private);
    Vec::from_iter(ranges.map(|(first, prefix)| format!("{first}/{prefix}"))).join(", ")
}

/// Translates the inner address to the router's, and refuses forbidden destinations.
///
/// DNS for a forbidden address goes to the resolver: a checkpoint may name another host's server.
pub(super) fn build_router_rules(network: Network, host: &HostFacts) -> String {
    let forbidden = list_forbidden(network);
    let own = Vec::from_iter(host.addresses.iter().map(Ipv4Net::to_string)).join(", ");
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
    let listed = format!("{}, {GATEWAY}/30", list_forbidden(network));
    let listed = listed
        .split(", ")
        .map(|net| net.parse::<Ipv4Net>().expect("a constant"));
    Ipv4Net::aggregate(&listed.chain(host.addresses.iter().copied()).collect())
}

/// Ends all traffic in the router. UDP goes to a closed port, so that its sender gives up at once.
/// The gate's copy of a SYN has the sandbox's address, and may reach only the router itself.
pub(super) fn build_filter_rules(closed: &[Ipv4Net]) -> String {
    let closed = Vec::from_iter(closed.iter().map(Ipv4Net::to_string)).join(", ");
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
/// router does not know yet.
pub(super) fn build_host_rules(table: &str, link: &str) -> String {
    let removal = build_removal(table);
    format!(
        r#"{removal}table ip {table} {{
            chain host {{
                type filter hook input priority 0
                iifname "{link}" ct state established,related accept
                iifname "{link}" drop
            }}
            chain through {{
                type filter hook forward priority 0
                iifname "{link}" {CLAMP_MSS}
                oifname "{link}" {CLAMP_MSS}
                iifname "{link}" oifname "{LINK_PREFIX}*" drop
                oifname "{link}" ct state established,related accept
                oifname "{link}" drop
            }}
            chain out {{
                type nat hook postrouting priority 100
                iifname "{link}" masquerade
            }}
        }}
        "#
    )
}
