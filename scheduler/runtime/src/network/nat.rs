//! The route of a sandbox to the outside, by two network address translations.
//!
//! Every sandbox has the same inner address, so that its sockets fit on any host after a restore. A
//! router namespace beside the sandbox's own translates it: see
//! `docs/design/43-sandbox-network.md`.
//!
//! `upkeep` is the only caller.

use super::host_routes::{HostRoutes, list_sandbox_links};
use super::tools::{run_line, run_with_input};
use super::{netns, rules};
use crate::config::Network;
use crate::error::{Context, Result, SandboxError};
use crate::link_range::{AddressPair, GATEWAY, INNER, LINK_PREFIX, LinkRange};
use crate::resources::claims;
use crate::resources::id_range::IdRange;
use crate::resources::record::Record;
use std::fs;
use std::path::{Path, PathBuf};

/// Fixed hardware addresses keep the neighbour table of a restored sandbox valid.
pub(super) const INNER_MAC: &str = "02:54:50:00:00:02";
const GATEWAY_MAC: &str = "02:54:50:00:00:01";
/// Holds a file for each used address pair; all host daemons of a machine share it.
pub(super) const CLAIMS_DIR: &str = "/run/tidepool-nat";

/// The kernel objects on the route of one sandbox.
pub(super) struct Route {
    pub(super) network: Network,
    /// The path of the sandbox's network namespace, which owns the claim of the addresses.
    owner: PathBuf,
    /// The name of the sandbox's network namespace.
    sandbox: String,
    /// The name and path of the router's network namespace.
    router: String,
    pub(super) router_path: PathBuf,
    /// The host's end of the link to the router.
    pub(super) link: String,
    /// The host's table of packet filter rules.
    pub(super) table: String,
    /// The router's inner link is a tap device.
    is_of_vm: bool,
}

impl Route {
    pub(super) fn new(record: &Record) -> Self {
        let sandbox = record
            .netns
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let id = sandbox.trim_start_matches("tp-").to_owned();
        let router = format!("{sandbox}-r");
        // A running sandbox of the release without id ranges keeps its private networks.
        let network = if record.ids == IdRange::of_host() {
            Network::PrivateNat
        } else {
            record.network
        };
        Self {
            router_path: record.netns.with_file_name(&router),
            router,
            link: format!("{LINK_PREFIX}{id}"),
            network,
            owner: record.netns.clone(),
            is_of_vm: record.is_vm,
            table: format!("tidepool_{id}"),
            sandbox,
        }
    }

    /// Creates the router and its links. They have no rules yet.
    pub(super) async fn create(&self, range: LinkRange, host: &HostRoutes) -> Result<()> {
        let addresses = self.claim_addresses(range, host)?;
        netns::create(&self.router_path)?;
        netns::run_inside(&self.router_path, || {
            // While no daemon runs, each refusal sends a query on to the next name server at once.
            let _ = fs::write("/proc/sys/net/ipv4/icmp_ratelimit", "0");
            fs::write("/proc/sys/net/ipv4/ip_forward", "1")
                .context(|| "cannot switch on IPv4 forwarding in the router".into())
        })?;
        self.create_links(&addresses).await
    }

    /// Removes the route, complete or not.
    pub(super) async fn remove(&self) -> Result<()> {
        if list_sandbox_links()?.contains(&self.link) {
            // This fails if the link has ended with one of its namespaces.
            let _ = run_line(&format!("ip link del {}", self.link)).await;
        }
        netns::remove(&self.router_path)?;
        let removal = rules::build_removal(&self.table);
        run_with_input("removing the host's rules", "nft", &["-f", "-"], &removal).await?;
        claims::release(Path::new(CLAIMS_DIR), &self.owner);
        Ok(())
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
        let add_inner = if self.is_of_vm {
            format!("tuntap add inner mode tap\nlink set inner address {GATEWAY_MAC}")
        } else {
            format!(
                "link add inner address {GATEWAY_MAC} type veth peer name eth0 address {INNER_MAC} netns {sandbox}"
            )
        };
        let in_router = format!(
            "{add_inner}\n\
             addr add {GATEWAY}/30 dev inner\n\
             link set inner up\n\
             addr add {router_address}/31 dev outer\n\
             link set outer up\n\
             route add default via {host_address}\n"
        );
        let ip = ["-n", router, "-batch", "-"];
        run_with_input("linking a router to its sandbox", "ip", &ip, &in_router).await?;
        if self.is_of_vm {
            return Ok(());
        }
        let in_sandbox = format!(
            "addr add {INNER}/30 dev eth0\nlink set eth0 up\nroute add default via {GATEWAY}\n"
        );
        let ip = ["-n", sandbox, "-batch", "-"];
        run_with_input("setting the address of a sandbox", "ip", &ip, &in_sandbox).await?;
        Ok(())
    }

    /// Replaces the router's rules in one step.
    pub(super) async fn set_router_rules(&self, rules: &str) -> Result<()> {
        let nft = ["netns", "exec", &self.router, "nft", "-f", "-"];
        run_with_input("setting the rules of a router", "ip", &nft, rules).await?;
        Ok(())
    }

    /// Replaces the host's table for this route in one step.
    pub(super) async fn set_host_rules(&self, facts: &rules::HostFacts) -> Result<()> {
        let rules = rules::build_host_rules(&self.table, &self.link, self.network, facts);
        run_with_input("setting the host's rules", "nft", &["-f", "-"], &rules).await?;
        Ok(())
    }

    fn claim_addresses(&self, range: LinkRange, host: &HostRoutes) -> Result<AddressPair> {
        let count = range.count_pairs();
        let offer = |index| range.offer_pair(index, &host.destinations);
        let claimed = claims::claim_among(Path::new(CLAIMS_DIR), &self.owner, count, offer)?;
        claimed.map(AddressPair::new).ok_or_else(|| {
            SandboxError::Exhausted(format!(
                "sandboxes or routes of this host use all addresses of {range}; choose another \
                 `network-range`"
            ))
        })
    }
}
