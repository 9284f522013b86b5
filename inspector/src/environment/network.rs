//! The network configuration of a sandbox, and its connections to other hosts. They become
//! `Environment::network` and `Environment::outside`.

use std::collections::BTreeSet;
use std::io;

use super::descriptors::{Connection, Connections};
use super::entries::{MAX_ENTRIES, shorten};
use crate::processes::procfs::{is_process_gone, read_file};

/// Reads interfaces, addresses and routes of a process's network namespace.
///
/// IPv6 link-local addresses and routes come and go by themselves and are left out. IPv6 multicast
/// and loopback routes are left out too.
pub(super) fn read_network(pid: u32) -> io::Result<BTreeSet<String>> {
    let read = |name: &str| match read_file(format!("/proc/{pid}/net/{name}")) {
        // A missing file means that the kernel lacks the protocol. A living process always has
        // `dev`.
        Err(e) if is_process_gone(&e) && name != "dev" => Ok(String::new()),
        other => other.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
    };
    let mut found = BTreeSet::new();
    for line in read("dev")?.lines().skip(2) {
        if let Some((name, _)) = line.split_once(':') {
            found.insert(format!("interface {}", name.trim()));
        }
    }
    for line in read("route")?.lines().skip(1) {
        // Device, destination, gateway, flags, metric, mask.
        found.extend(pick_fields(line, &[0, 1, 2, 3, 6, 7]).map(|r| format!("route {r}")));
    }
    for line in read("ipv6_route")?.lines() {
        let link_local = ["fe8", "ff"].iter().any(|p| line.starts_with(p));
        if !link_local && !line.trim_end().ends_with(" lo") {
            // Destination, prefix length, next hop, device.
            found.extend(pick_fields(line, &[0, 1, 4, 9]).map(|r| format!("route {r}")));
        }
    }
    for line in read("if_inet6")?.lines().filter(|l| !l.starts_with("fe8")) {
        // Address, prefix length, device.
        found.extend(pick_fields(line, &[0, 2, 5]).map(|a| format!("address {a}")));
    }
    found.extend(find_local_addresses(&read("fib_trie")?));
    match found.len() {
        n if n > MAX_ENTRIES => Err(io::Error::other(format!(
            "its network has {n} interfaces, addresses and routes, more than {MAX_ENTRIES}"
        ))),
        _ => Ok(found.into_iter().map(shorten).collect()),
    }
}

/// Joins some fields of a line. None if one is missing.
fn pick_fields(line: &str, indices: &[usize]) -> Option<String> {
    let all: Vec<&str> = line.split_whitespace().collect();
    let some: Option<Vec<&str>> = indices.iter().map(|i| all.get(*i).copied()).collect();
    some.map(|some| some.join(" "))
}

/// Finds the local IPv4 addresses in the kernel's routing trie.
fn find_local_addresses(trie: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut address = "";
    for line in trie.lines().map(str::trim) {
        if let Some(leaf) = line.strip_prefix("|-- ") {
            address = leaf;
        } else if line.ends_with("host LOCAL") {
            found.insert(format!("address {address}"));
        }
    }
    found
}

/// Selects the established connections whose other end is not in the sandbox.
///
/// The kernel's own list is too slow: reading it visits its whole hash table, 10 ms on a large
/// host.
pub(super) fn find_outside_connections(connections: &Connections) -> BTreeSet<String> {
    // A connection with both ends in the sandbox has two sockets there.
    let outside = connections.iter().filter(|c| {
        let other_side = Connection {
            local: c.remote,
            remote: c.local,
        };
        !c.remote.ip().is_loopback() && !connections.contains(&other_side)
    });
    outside
        .take(MAX_ENTRIES)
        .map(|c| format!("{} to {}", c.local, c.remote))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_with_both_ends_inside_is_not_outside() {
        let (a, b, far, loopback) = ("10.0.0.2:80", "10.0.0.2:81", "192.0.2.1:443", "127.0.0.1:5");
        let pairs = [(a, b), (b, a), (b, far), (loopback, loopback)];
        let all = pairs.map(|(local, remote)| Connection {
            local: local.parse().expect("an address"),
            remote: remote.parse().expect("an address"),
        });
        let all = BTreeSet::from(all);
        let outside = BTreeSet::from(["10.0.0.2:81 to 192.0.2.1:443".to_owned()]);
        assert_eq!(find_outside_connections(&all), outside);
    }
}
