//! The firewalls of others on the host. An accept in our table cannot undo a drop in theirs.
//!
//! `iptables` opens the default policy that Docker and ufw set. Any other drop is the operator's
//! choice, and is only reported: `iptables` and `nftables` read the rules, and `chains` follows a
//! sandbox's packets through them.

mod chains;
pub(super) mod iptables;
pub(super) mod nftables;

use self::chains::Connection;
use self::nftables::Ruleset;
use super::host_routes::HostRoutes;
use crate::error::{Result, blocking};
use crate::link_range::{LINK_PREFIX, LinkRange};

/// A reason why sandboxes do not reach the outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkProblem {
    pub cause: String,
    pub remedy: String,
}

/// Lists the chains of this host's firewall that would drop the connections of sandboxes. It
/// changes nothing, and sends no packet.
pub async fn check_firewall(range: LinkRange) -> Result<Vec<NetworkProblem>> {
    let ruleset = Ruleset::read().await?;
    let routes = blocking(move || HostRoutes::read(range)).await?;
    Ok(find_problems(
        &ruleset,
        &iptables::read_filters().await,
        &routes,
        range,
    ))
}

pub(super) fn find_problems(
    ruleset: &Ruleset,
    filters: &[iptables::Filter],
    routes: &HostRoutes,
    range: LinkRange,
) -> Vec<NetworkProblem> {
    let uplink = routes.uplinks.first().filter(|_| routes.uplinks.len() == 1);
    let connection = Connection {
        source: range.0,
        uplink: uplink.map(String::as_str),
    };
    let describe = |place: &str, commands: String| NetworkProblem {
        cause: format!("the firewall does not forward for sandboxes ({place})"),
        remedy: format!("allow it: {commands}"),
    };
    let mut problems = Vec::new();
    for filter in filters {
        // The policy is no obstacle, since the daemon opens it.
        if connection.is_dropped(&filter.parse_chains(), "FORWARD", false) {
            let commands =
                iptables::list_rules().map(|rule| format!("{} -I {rule}", filter.program));
            problems.push(describe("chain FORWARD of iptables", commands.join("; ")));
        }
    }
    let has_iptables = filters
        .iter()
        .any(|filter| filter.program == iptables::ON_NFTABLES);
    for hook in &ruleset.forward_hooks {
        let place = format!("{} {}", hook.table, hook.chain);
        let is_judged = has_iptables && place == "ip filter FORWARD";
        if is_judged
            || !connection.is_dropped(
                &ruleset.tables[&hook.table],
                &hook.chain,
                hook.drops_by_default,
            )
        {
            continue;
        }
        let commands = if hook.table == "inet firewalld" {
            format!(
                "firewall-cmd --permanent --zone=trusted --add-source={range}; \
                 firewall-cmd --reload"
            )
        } else {
            format!(
                "nft 'insert rule {place} iifname \"{LINK_PREFIX}*\" accept; insert rule {place} \
                 oifname \"{LINK_PREFIX}*\" ct state established,related accept'"
            )
        };
        problems.push(describe(&format!("chain {place}"), commands));
    }
    problems
}
