//! Reads the host's addresses, routes and links.

use super::tools::run_line;
use crate::error::{Context, Result};
use crate::link_range::{LINK_PREFIX, parse_network};
use ipnet::Ipv4Net;
use serde::Deserialize;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct HostRoutes {
    /// The addresses at which the host itself receives packets.
    pub(super) own: Vec<Ipv4Net>,
    /// The destinations of all routes but the default ones.
    pub(super) destinations: Vec<Ipv4Net>,
    /// The interfaces of the default routes.
    pub(super) uplinks: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedRoute {
    r#type: String,
    dst: String,
    dev: Option<String>,
}

impl HostRoutes {
    pub(super) async fn read() -> Result<Self> {
        let json = run_line("ip -4 -json route show table all").await?;
        let listed: Vec<ListedRoute> =
            serde_json::from_str(&json).context(|| "cannot parse the host's routes".into())?;
        let mut routes = Self::default();
        for route in listed {
            let Some(destination) = parse_network(&route.dst) else {
                routes.uplinks.extend(route.dev);
                continue;
            };
            routes.destinations.push(destination);
            if matches!(&*route.r#type, "local" | "broadcast") {
                routes.own.push(destination);
            }
        }
        Ok(routes)
    }
}

/// Lists the host's links to routers, also those of other daemons.
pub(super) fn list_sandbox_links() -> Result<BTreeSet<String>> {
    // `/sys/class/net` may show another network namespace.
    let path = "/proc/thread-self/net/dev";
    let table = std::fs::read(path).context(|| format!("cannot read {path}"))?;
    let table = String::from_utf8_lossy(&table);
    let names = table
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names
        .filter(|name| name.starts_with(LINK_PREFIX))
        .map(String::from)
        .collect())
}
