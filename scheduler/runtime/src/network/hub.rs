//! The network of a group. Each service has a namespace with one link to the hub, which is the
//! namespace of the group's claim. The hub forwards what the group's networks allow, and has the
//! route of an ordinary sandbox to the outside.
//!
//! `Groups::claim` is the only caller.

use super::netns;
use super::tools::{run_ip_inside, run_nft_inside};
use crate::error::{Context, Result, blocking};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use tidepool_proto::api::groups::{Group, MAX_SERVICES};
use tidepool_scheduler_core::groups::networks::{
    HUB, compute_address, find_address, find_owner, leads_outside, list_peers,
};
use tokio::task::JoinSet;

const HUB_MAC: &str = "02:54:50:00:01:ff";

/// Returns the path of the network namespace that belongs to the service at `position`.
pub(crate) fn locate_spoke(hub: &Path, position: usize) -> PathBuf {
    hub.with_file_name(format!("{}-m{position}", name_namespace(hub)))
}

fn name_namespace(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Removes the namespaces of the services, and their links with them.
pub(crate) fn remove_spokes(hub: &Path) -> Result<()> {
    let paths = (0..MAX_SERVICES).map(|position| locate_spoke(hub, position));
    (paths.filter(|path| path.exists())).try_for_each(|path| netns::remove(&path))
}

/// The network of one group.
pub(crate) struct Hub<'a> {
    pub(crate) path: &'a Path,
    pub(crate) group: &'a Group,
    /// The hub has a link to a router.
    pub(crate) has_outside: bool,
}

impl Hub<'_> {
    /// Creates the namespaces of the services, and links them to the hub.
    #[tracing::instrument(name = "hub", level = "debug", skip_all)]
    pub(crate) async fn create(&self) -> Result<()> {
        let owners = Vec::from_iter(self.list_owners());
        let hub = self.path.to_owned();
        blocking(move || {
            (owners.iter()).try_for_each(|owner| netns::create(&locate_spoke(&hub, *owner)))?;
            netns::run_inside(&hub, || {
                fs::write("/proc/sys/net/ipv4/ip_forward", "1")
                    .context(|| "cannot switch on IPv4 forwarding in a group".into())
            })
        })
        .await?;
        if self.list_linked().next().is_none() {
            return Ok(());
        }
        let (hub, rules) = (self.path.to_owned(), self.build_rules());
        run_batch(hub.clone(), self.build_links()).await?;
        let mut rest = JoinSet::new();
        for owner in self.list_linked() {
            let spoke = locate_spoke(self.path, owner);
            rest.spawn(run_batch(spoke, self.build_spoke(owner)));
        }
        rest.spawn(
            async move { run_nft_inside(&hub, "setting the rules of a group", &rules).await },
        );
        rest.join_all().await.into_iter().collect()
    }

    fn list_owners(&self) -> impl Iterator<Item = usize> {
        (0..self.group.services.len()).filter(|at| find_owner(self.group, *at) == *at)
    }

    fn list_linked(&self) -> impl Iterator<Item = usize> {
        (self.list_owners()).filter(|at| find_address(self.group, *at).is_some())
    }

    fn leads_outside(&self, owner: usize) -> bool {
        self.has_outside && leads_outside(self.group, owner)
    }

    /// All neighbours are fixed, so that the first packet after a restore waits for no lookup.
    fn build_links(&self) -> String {
        let build = |owner: usize| {
            let (address, mac) = (
                compute_address(owner),
                format!("02:54:50:00:01:{owner:02x}"),
            );
            let spoke = name_namespace(&locate_spoke(self.path, owner));
            format!(
                "link add m{owner} address {HUB_MAC} type veth \
                 peer name eth0 address {mac} netns {spoke}\n\
                 addr add {HUB}/32 dev m{owner}\n\
                 link set m{owner} up\n\
                 route add {address}/32 dev m{owner}\n\
                 neigh add {address} lladdr {mac} dev m{owner} nud permanent\n"
            )
        };
        self.list_linked().map(build).collect()
    }

    fn build_spoke(&self, owner: usize) -> String {
        let address = compute_address(owner);
        let mut lines = format!("addr add {address}/24 dev eth0\nlink set eth0 up\n");
        let peers = list_peers(self.group, owner).into_iter();
        for peer in peers.map(compute_address).chain([HUB]) {
            let _ = writeln!(
                lines,
                "neigh add {peer} lladdr {HUB_MAC} dev eth0 nud permanent"
            );
        }
        if self.leads_outside(owner) {
            let _ = writeln!(lines, "route add default via {HUB}");
        }
        lines
    }

    /// Connections between services are not tracked: a restore brings them back in mid-stream.
    fn build_rules(&self) -> String {
        let mut forward = String::new();
        for owner in self.list_linked() {
            let peers = list_peers(self.group, owner).into_iter();
            let outside = self.leads_outside(owner).then(|| "eth0".to_owned());
            let address = compute_address(owner);
            for link in peers.map(|peer| format!("m{peer}")).chain(outside) {
                let _ = writeln!(
                    forward,
                    "iifname \"m{owner}\" ip saddr {address} oifname \"{link}\" accept"
                );
            }
        }
        let mut translation = String::new();
        if self.has_outside {
            forward += "iifname \"eth0\" ct state established,related accept\n";
            translation = format!(
                "chain untracked {{\ntype filter hook prerouting priority raw;\n\
                 ip saddr {HUB}/24 ip daddr {HUB}/24 notrack\n}}\n\
                 chain postrouting {{\ntype nat hook postrouting priority 100;\n\
                 oifname \"eth0\" masquerade\n}}\n"
            );
        }
        format!(
            "table inet tidepool {{\n\
             chain input {{\ntype filter hook input priority 0; policy drop;\n}}\n\
             chain forward {{\ntype filter hook forward priority 0; policy drop;\n{forward}}}\n\
             {translation}}}\n"
        )
    }
}

async fn run_batch(namespace: PathBuf, lines: String) -> Result<()> {
    run_ip_inside(&namespace, "linking the services of a group", &lines).await
}
