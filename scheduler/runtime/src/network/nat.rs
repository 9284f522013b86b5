//! The route of a sandbox to the outside, by two network address translations.
//!
//! Every sandbox has the same inner address, so that its sockets fit on any host after a restore. A
//! router namespace beside the sandbox's own translates it: see
//! `docs/design/43-sandbox-network.md`.
//!
//! A sandbox reaches public addresses and the host's name servers. It reaches no service of the
//! host, no other sandbox and no link-local address, where clouds serve credentials; private
//! networks only if its specification says so.
//!
//! `Runtime` connects a sandbox before its processes start, and disconnects it in `destroy`.

use super::{forwarding, netns, resolvers};
use crate::claims;
use crate::command::{ERROR_TAIL_BYTES, run, run_ok, tail};
use crate::config::Network;
use crate::error::{Context, Result, SandboxError};
use crate::record::Record;
use std::fs;
use std::io::{self, Seek, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The sandbox's address, and its router's address on the link between them.
const INNER: &str = "10.77.0.2";
const GATEWAY: &str = "10.77.0.1";
/// Fixed hardware addresses keep the neighbour table of a restored sandbox valid.
const INNER_MAC: &str = "02:54:50:00:00:02";
const GATEWAY_MAC: &str = "02:54:50:00:00:01";
/// The number of address pairs for links between routers and the host, in 100.64.0.0/10.
const ADDRESS_PAIRS: u32 = 1 << 20;
/// Holds a file for each used address pair; all host daemons of a machine share it.
const CLAIMS_DIR: &str = "/run/tidepool-nat";
/// Addresses that never belong to the outside: this host, link-local, multicast, reserved.
const UNREACHABLE: &str = "0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/3";
/// Networks inside organisations and clouds.
const PRIVATE_NETWORKS: &str = "10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16";
/// Time limit of each `ip` and `nft` command.
const TIME_LIMIT: Duration = Duration::from_secs(20);

/// The kernel objects on the route of one sandbox.
struct Route {
    /// The name of the sandbox's network namespace.
    sandbox: String,
    /// The name and path of the router's network namespace.
    router: String,
    router_path: PathBuf,
    /// The host's end of the link to the router.
    link: String,
    /// The host's table of packet filter rules.
    table: String,
}

/// The addresses of the link between the host and a router.
#[derive(Debug, PartialEq, Eq)]
struct AddressPair {
    host: Ipv4Addr,
    router: Ipv4Addr,
}

/// Connects the network namespace of a sandbox to the outside.
pub(crate) async fn connect(record: &Record) -> Result<()> {
    let route = Route::new(record);
    let addresses = AddressPair::new(claim_address_pair(record)?);
    netns::create(&route.router_path)?;
    netns::run_inside(&route.router_path, || {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")
            .context(|| "cannot switch on IPv4 forwarding in the router".into())
    })?;
    forwarding::enable(Path::new(CLAIMS_DIR))?;
    route.create_links(&addresses).await?;
    let private_networks = record.network == Network::PrivateNat;
    route.add_router_rules(private_networks).await?;
    route.add_host_rules(&addresses).await
}

/// Removes the route of a sandbox, complete or not.
pub(crate) async fn disconnect(record: &Record) -> Result<()> {
    let route = Route::new(record);
    if fs::exists(Path::new("/sys/class/net").join(&route.link)).unwrap_or(true) {
        // This fails if the link has ended with one of its namespaces.
        let mut command = Command::new("ip");
        command.args(["link", "del", &route.link]);
        let _ = run_ok("ip link del", &mut command, TIME_LIMIT).await;
    }
    netns::remove(&route.router_path)?;
    let mut command = Command::new("nft");
    command.args(["list", "tables", "ip"]);
    let tables = run_ok("nft list tables", &mut command, TIME_LIMIT).await?;
    let own_table = format!("table ip {}", route.table);
    if String::from_utf8_lossy(&tables)
        .lines()
        .any(|l| l.trim() == own_table)
    {
        let mut command = Command::new("nft");
        command.args(["delete", "table", "ip", &route.table]);
        run_ok("nft delete table", &mut command, TIME_LIMIT).await?;
    }
    claims::release(Path::new(CLAIMS_DIR), &record.netns);
    forwarding::disable_if_unused(Path::new(CLAIMS_DIR))
}

impl Route {
    fn new(record: &Record) -> Self {
        let sandbox = record
            .netns
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let id = sandbox.trim_start_matches("tp-").to_owned();
        let router = format!("{sandbox}-r");
        Self {
            router_path: record.netns.with_file_name(&router),
            router,
            link: format!("tpo{id}"),
            table: format!("tidepool_{id}"),
            sandbox,
        }
    }

    /// Links the host to the router and the router to the sandbox, with addresses and routes.
    async fn create_links(&self, addresses: &AddressPair) -> Result<()> {
        let Self {
            sandbox,
            router,
            link,
            ..
        } = self;
        let AddressPair {
            host: host_address,
            router: router_address,
        } = addresses;
        let on_host = format!(
            "link add {link} type veth peer name outer netns {router}\n\
             addr add {host_address}/31 dev {link}\n\
             link set {link} up\n"
        );
        run_with_input(
            "linking the host to a router",
            "ip",
            &["-batch", "-"],
            &on_host,
        )
        .await?;
        let in_router = format!(
            "link add inner address {GATEWAY_MAC} type veth peer name eth0 address {INNER_MAC} netns {sandbox}\n\
             addr add {GATEWAY}/30 dev inner\n\
             link set inner up\n\
             addr add {router_address}/31 dev outer\n\
             link set outer up\n\
             route add default via {host_address}\n"
        );
        let ip = ["-n", router, "-batch", "-"];
        run_with_input("linking a router to its sandbox", "ip", &ip, &in_router).await?;
        let in_sandbox = format!(
            "addr add {INNER}/30 dev eth0\nlink set eth0 up\nroute add default via {GATEWAY}\n"
        );
        let ip = ["-n", sandbox, "-batch", "-"];
        run_with_input("setting the address of a sandbox", "ip", &ip, &in_sandbox).await
    }

    /// Translates the inner address to the router's, and refuses forbidden destinations.
    ///
    /// The router does it, not the host: a reload of the host's firewall may remove all its rules.
    async fn add_router_rules(&self, private_networks: bool) -> Result<()> {
        let mut forbidden = UNREACHABLE.to_owned();
        if !private_networks {
            forbidden = format!("{forbidden}, {PRIVATE_NETWORKS}");
        }
        // Name servers are often in a private network.
        let name_servers = resolvers::list_name_servers(&resolvers::read_resolv_conf());
        let name_servers: String = name_servers
            .iter()
            .map(|server| {
                format!("ip daddr {server} meta l4proto {{ tcp, udp }} th dport 53 accept\n")
            })
            .collect();
        let rules = format!(
            "table ip tidepool {{\n\
             chain out {{\n\
             type nat hook postrouting priority 100\n\
             oifname \"outer\" masquerade\n\
             }}\n\
             chain through {{\n\
             type filter hook forward priority 0\n\
             iifname \"outer\" accept\n\
             {name_servers}\
             ip daddr {{ {forbidden} }} drop\n\
             }}\n\
             }}\n"
        );
        let nft = ["netns", "exec", &self.router, "nft", "-f", "-"];
        run_with_input("adding the rules of a router", "ip", &nft, &rules).await
    }

    /// Translates the router's address to the host's, and keeps the sandbox from the host's
    /// services and from other sandboxes.
    async fn add_host_rules(&self, addresses: &AddressPair) -> Result<()> {
        let Self { link, table, .. } = self;
        let router_address = addresses.router;
        let rules = format!(
            "table ip {table} {{\n\
             chain out {{\n\
             type nat hook postrouting priority 100\n\
             ip saddr {router_address} oifname != \"tpo*\" masquerade\n\
             }}\n\
             chain host {{\n\
             type filter hook input priority 0\n\
             iifname \"{link}\" ct state established,related accept\n\
             iifname \"{link}\" drop\n\
             }}\n\
             chain through {{\n\
             type filter hook forward priority 0\n\
             iifname \"{link}\" oifname \"tpo*\" drop\n\
             oifname \"{link}\" ct state established,related accept\n\
             oifname \"{link}\" drop\n\
             }}\n\
             }}\n"
        );
        run_with_input("adding the host's rules", "nft", &["-f", "-"], &rules).await
    }
}

impl AddressPair {
    fn new(index: u32) -> Self {
        let first = u32::from(Ipv4Addr::new(100, 64, 0, 0)) + index * 2;
        Self {
            host: Ipv4Addr::from(first),
            router: Ipv4Addr::from(first + 1),
        }
    }
}

fn claim_address_pair(record: &Record) -> Result<u32> {
    let claimed = claims::claim(Path::new(CLAIMS_DIR), &record.netns, ADDRESS_PAIRS)?;
    claimed.ok_or_else(|| {
        SandboxError::Exhausted(format!(
            "all {ADDRESS_PAIRS} addresses for the networks of sandboxes are in use"
        ))
    })
}

/// Runs a program that reads `input`. Fails if the program fails.
async fn run_with_input(what: &str, program: &str, args: &[&str], input: &str) -> Result<()> {
    let input = open_text(input).context(|| "cannot create a file in memory".into())?;
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(input)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let output = run(what, &mut command, TIME_LIMIT).await?;
    if output.status.success() {
        return Ok(());
    }
    Err(SandboxError::Command {
        what: what.to_owned(),
        status: output.status.to_string(),
        stderr: tail(&output.stderr, ERROR_TAIL_BYTES),
    })
}

/// Opens a file in memory with this text.
fn open_text(text: &str) -> io::Result<fs::File> {
    let memory = rustix::fs::memfd_create("tidepool", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = fs::File::from(memory);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_pairs_stay_in_their_range() {
        let first = AddressPair {
            host: Ipv4Addr::new(100, 64, 0, 0),
            router: Ipv4Addr::new(100, 64, 0, 1),
        };
        assert_eq!(AddressPair::new(0), first);
        let last = AddressPair::new(ADDRESS_PAIRS - 1).router;
        assert_eq!(last, Ipv4Addr::new(100, 95, 255, 255));
    }
}
