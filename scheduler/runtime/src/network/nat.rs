//! The route of a sandbox to the outside, by two network address translations.
//!
//! Every sandbox has the same inner address, so that its sockets fit on any host after a restore. A
//! router namespace beside the sandbox's own translates it: see
//! `docs/design/43-sandbox-network.md`.
//!
//! `upkeep` is the only caller.

use super::host_routes::HostRoutes;
use super::links::{LinkEnd, Links};
use super::netns;
use super::tools::{run_ip_inside, run_nft_inside};
use crate::config::Network;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::link_range::{AddressPair, GATEWAY, INNER, LINK_PREFIX, LinkRange};
use crate::resources::claims;
use crate::resources::record::Record;
use std::fs;
use std::path::{Path, PathBuf};

/// Fixed hardware addresses let all neighbours be permanent, and fit a restored sandbox.
pub(super) const INNER_END: LinkEnd<'_> = LinkEnd {
    name: "eth0",
    mac: [0x02, 0x54, 0x50, 0, 0, 2],
    address: INNER,
    prefix_len: 30,
};
const GATEWAY_END: LinkEnd<'_> = LinkEnd {
    name: "inner",
    mac: [0x02, 0x54, 0x50, 0, 0, 1],
    address: GATEWAY,
    prefix_len: 30,
};
/// udev would replace a hardware address that the kernel has chosen.
const HOST_MAC: [u8; 6] = [0x02, 0x54, 0x50, 0, 2, 1];
const OUTER_MAC: [u8; 6] = [0x02, 0x54, 0x50, 0, 2, 2];
/// Holds a file for each used address pair; all host daemons of a machine share it.
pub(super) const CLAIMS_DIR: &str = "/run/tidepool-nat";

/// The kernel objects on the route of one sandbox.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) network: Network,
    /// The path of the sandbox's network namespace, which owns the claim of the addresses.
    owner: PathBuf,
    /// The path of the router's network namespace.
    pub(super) router_path: PathBuf,
    /// The host's end of the link to the router.
    pub(super) link: String,
    /// The router's inner link is a tap device.
    is_of_vm: bool,
}

impl Route {
    pub(super) fn new(record: &Record) -> Self {
        let sandbox = record
            .netns
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let id = sandbox.trim_start_matches("tp-");
        Self {
            router_path: record.netns.with_file_name(format!("{sandbox}-r")),
            link: format!("{LINK_PREFIX}{id}"),
            network: record.network,
            owner: record.netns.clone(),
            is_of_vm: record.is_vm,
        }
    }

    /// Creates the router and its links. They have no rules yet.
    pub(super) async fn create(&self, range: LinkRange, host: &HostRoutes) -> Result<()> {
        let (this, addresses) = (self.clone(), self.claim_addresses(range, host)?);
        let mut router = blocking(move || {
            let mut router = this.create_router()?;
            this.link_host(&mut router, &addresses)?;
            if !this.is_of_vm {
                this.link_sandbox(&mut router)?;
            }
            Ok(router)
        })
        .await?;
        if !self.is_of_vm {
            return Ok(());
        }
        let what = "linking a router to its microVM";
        let mac = GATEWAY_END.format_mac();
        let add_tap = format!("tuntap add inner mode tap\nlink set inner address {mac}\n");
        run_ip_inside(&self.router_path, what, &add_tap).await?;
        blocking(move || (router.configure(GATEWAY_END, INNER_END)).context(|| what.into())).await
    }

    /// Removes the router and its links, complete or not.
    pub(super) async fn remove(&self) -> Result<()> {
        let this = self.clone();
        blocking(move || {
            // The kernel ends a namespace in the background, and the link's name may be needed now.
            let removed = Links::open().and_then(|mut host| host.remove(&this.link));
            removed.context(|| format!("cannot remove the link {}", this.link))?;
            netns::remove(&this.router_path)
        })
        .await
    }

    /// Releases the addresses of a removed route.
    pub(super) fn release_addresses(&self, range: LinkRange) {
        let offer = |index| range.offer_pair(index, &[]);
        claims::release_among(
            Path::new(CLAIMS_DIR),
            &self.owner,
            range.count_pairs(),
            offer,
        );
    }

    /// Replaces the router's rules in one step.
    pub(super) async fn set_router_rules(&self, rules: &str) -> Result<()> {
        run_nft_inside(&self.router_path, "setting the rules of a router", rules).await
    }

    fn create_router(&self) -> Result<Links> {
        netns::create(&self.router_path)?;
        netns::run_inside(&self.router_path, || {
            // While no daemon runs, each refusal sends a query on to the next name server at once.
            let _ = fs::write("/proc/sys/net/ipv4/icmp_ratelimit", "0");
            disable_ipv6("default");
            fs::write("/proc/sys/net/ipv4/ip_forward", "1")
                .context(|| "cannot switch on IPv4 forwarding in the router".into())?;
            Links::open().context(|| "cannot make a socket in a router".into())
        })
    }

    fn link_host(&self, router: &mut Links, addresses: &AddressPair) -> Result<()> {
        let host_end = LinkEnd {
            name: &self.link,
            mac: HOST_MAC,
            address: addresses.host,
            prefix_len: 31,
        };
        let outer_end = LinkEnd {
            name: "outer",
            mac: OUTER_MAC,
            address: addresses.router,
            ..host_end
        };
        let namespace = netns::open(&self.router_path)?;
        let mut link = || {
            let mut host = Links::open()?;
            host.add_pair(host_end, outer_end, &namespace)?;
            disable_ipv6(&self.link);
            host.configure(host_end, outer_end)?;
            router.configure(outer_end, host_end)?;
            router.add_default_route(addresses.host)
        };
        link().context(|| format!("cannot link the host to a router by {}", self.link))
    }

    fn link_sandbox(&self, router: &mut Links) -> Result<()> {
        let cannot_link = || "cannot link a router to its sandbox".to_owned();
        let namespace = netns::open(&self.owner)?;
        let mut sandbox = netns::run_inside(&self.owner, || Links::open().context(cannot_link))?;
        let mut link = || {
            router.add_pair(GATEWAY_END, INNER_END, &namespace)?;
            router.configure(GATEWAY_END, INNER_END)?;
            sandbox.configure(INNER_END, GATEWAY_END)?;
            sandbox.add_default_route(GATEWAY)
        };
        link().context(cannot_link)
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

/// With IPv6, a link would take learned neighbours, and lengthen the host's lists of routes.
fn disable_ipv6(link: &str) {
    // The kernel may lack IPv6.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "1");
}
