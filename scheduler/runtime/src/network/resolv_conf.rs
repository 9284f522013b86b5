//! Reads the host's `resolv.conf`, and makes the one that `overlay` writes into a sandbox.

use crate::link_range::GATEWAY;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

pub(super) const DNS_PORT: u16 = 53;
const OF_HOST: &str = "/etc/resolv.conf";
/// Names the servers behind the loopback address of systemd-resolved.
const OF_RESOLVED: &str = "/run/systemd/resolve/resolv.conf";
/// C libraries ignore further ones.
const MAX_SERVERS: usize = 3;

/// Returns the file for a sandbox. The servers after its resolver answer while no daemon runs.
pub(crate) fn build_for_sandbox() -> String {
    let servers = [GATEWAY]
        .into_iter()
        .chain(list_remote_servers())
        .take(MAX_SERVERS);
    let mut lines = Vec::from_iter(servers.map(|server| format!("nameserver {server}")));
    for mut words in read_lines(OF_HOST) {
        // That option would pass the resolver by.
        words.retain(|word| word != "rotate");
        if words.len() > 1 && matches!(&*words[0], "search" | "domain" | "options") {
            lines.push(words.join(" "));
        }
    }
    lines.join("\n") + "\n"
}

/// Lists the domains that the C library of a sandbox adds to a name. The last such line counts.
pub fn list_search_domains() -> Vec<String> {
    let is_list =
        |words: &Vec<String>| words.len() > 1 && matches!(&*words[0], "search" | "domain");
    let words = read_lines(OF_HOST).into_iter().rfind(is_list);
    let spell = |domain: String| domain.trim_end_matches('.').to_ascii_lowercase();
    words.into_iter().flatten().skip(1).map(spell).collect()
}

/// Lists the name servers that programs of the host ask.
pub(super) fn list_host_servers() -> Vec<SocketAddr> {
    let mut servers = read_servers(OF_HOST);
    if servers.is_empty() {
        servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
    }
    servers
}

/// Lists the host's name servers that a sandbox can reach by itself.
pub(super) fn list_remote_servers() -> Vec<Ipv4Addr> {
    let keep_remote = |server: SocketAddr| match server.ip() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(ip),
        _ => None,
    };
    let read = |path| Vec::from_iter(read_servers(path).into_iter().filter_map(keep_remote));
    let mut lists = [OF_HOST, OF_RESOLVED].into_iter().map(read);
    lists
        .find(|servers| !servers.is_empty())
        .unwrap_or_default()
}

fn read_servers(path: &str) -> Vec<SocketAddr> {
    let parse = |words: Vec<String>| {
        let address = words.get(1).filter(|_| words[0] == "nameserver")?;
        // The C library knows zones, as in fe80::1%eth0. It must get no name to look up.
        address.split('%').next()?.parse::<IpAddr>().ok()?;
        (address.as_str(), DNS_PORT).to_socket_addrs().ok()?.next()
    };
    read_lines(path)
        .into_iter()
        .filter_map(parse)
        .take(MAX_SERVERS)
        .collect()
}

/// Returns the words of each line, without comments. A missing file has none.
fn read_lines(path: &str) -> Vec<Vec<String>> {
    let split = |line: &str| {
        let setting = line.split(['#', ';']).next().unwrap_or_default();
        Vec::from_iter(setting.split_whitespace().map(String::from))
    };
    let bytes = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().map(split).collect()
}
