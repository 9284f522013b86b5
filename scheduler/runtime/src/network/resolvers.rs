//! The name servers of the host, which sandboxes with a network use too.
//!
//! `overlay` writes them into a sandbox's `resolv.conf`, and `nat` lets queries through to them.

use std::fs;
use std::net::Ipv4Addr;

const MAX_LINES: usize = 64;

/// Returns the `nameserver`, `search` and `options` lines of the host's `resolv.conf`.
/// It omits name servers on the host's loopback, which a sandbox cannot reach.
pub(crate) fn read_resolv_conf() -> String {
    // With systemd-resolved the first file names only the loopback, and the second the real ones.
    let files = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
    let [usual, upstream] = files.map(read_usable_lines);
    if usual.contains("nameserver") || upstream.is_empty() {
        usual
    } else {
        upstream
    }
}

fn read_usable_lines(path: &str) -> String {
    let host = fs::read_to_string(path).unwrap_or_default();
    let lines = host.lines().take(MAX_LINES).filter(|line| {
        let mut words = line.split_whitespace();
        let (option, value) = (words.next(), words.next());
        match option {
            Some("nameserver") => {
                let address = value.and_then(|a| a.parse::<std::net::IpAddr>().ok());
                address.is_some_and(|a| !a.is_loopback())
            }
            Some("search" | "options") => true,
            _ => false,
        }
    });
    lines.map(|line| format!("{line}\n")).collect()
}

/// Lists the name servers in a `resolv.conf` that a sandbox reaches by IPv4.
pub(super) fn list_name_servers(resolv_conf: &str) -> Vec<Ipv4Addr> {
    let servers = resolv_conf.lines().filter_map(|line| {
        let address = line.strip_prefix("nameserver")?;
        address.trim().parse().ok()
    });
    servers.collect()
}
