//! Lists the sandboxes of all hosts, whole or in pages. The API and the status call it.
//!
//! The store knows which sandboxes exist. Only its host knows the state of a running one.

use std::collections::HashMap;
use std::time::Duration;

use tidepool_host_client::calls;
use tidepool_proto::SandboxId;
use tidepool_proto::api::{SandboxInfo, SandboxRange, SandboxState};
use tidepool_proto::hosts::HostState;

use crate::error::Result;
use crate::host::Host;

/// The time in which a host has to list its sandboxes.
const LIST_TIME: Duration = Duration::from_secs(2);
/// The default and the largest `limit` of a page.
const MAX_PAGE: u32 = 1000;

/// Lists the sandboxes of all hosts, oldest first.
pub(crate) async fn list_everywhere(host: &Host) -> Result<Vec<SandboxInfo>> {
    if host.membership.is_some() {
        host.sandboxes.learn_all().await?;
    }
    let all = host.sandboxes.describe_all();
    let elsewhere = ask_other_hosts(host, &SandboxRange::default()).await?;
    Ok(prefer_living(all, elsewhere))
}

/// Lists the sandboxes that any host runs. It does not read the others.
pub(crate) async fn list_living_everywhere(host: &Host) -> Result<Vec<SandboxInfo>> {
    let all = SandboxRange::default();
    let mut living = list_living_here(host, &all).await?;
    living.extend(ask_other_hosts(host, &all).await?);
    Ok(living)
}

/// Lists a page of the sandboxes of all hosts, in the store's order.
pub(crate) async fn list_page(host: &Host, range: &SandboxRange) -> Result<Vec<SandboxInfo>> {
    let limit = range.limit.unwrap_or(MAX_PAGE).clamp(1, MAX_PAGE) as usize;
    let is_in_range = select_range(host, range).await?;
    let (mut page, mut after) = (Vec::new(), range.after);
    'pages: while page.len() < limit {
        let records = host.store.client.sandboxes_after(after).await?;
        let Some(last) = records.last() else { break };
        after = Some(last.id);
        for stored in &records {
            if page.len() == limit || !is_in_range(stored.id) {
                break 'pages;
            }
            let sandbox = host.sandboxes.learn_sandbox(stored)?;
            page.extend(sandbox.map(|sandbox| host.sandboxes.describe(&sandbox)));
        }
    }
    let Some(last) = page.last() else {
        return Ok(page);
    };
    let covered = SandboxRange {
        after: range.after,
        until: Some(last.id),
        limit: None,
    };
    let elsewhere = ask_other_hosts(host, &covered).await?;
    Ok(prefer_living(page, elsewhere))
}

/// Lists the sandboxes of a range that are not dead on this host, for another host.
pub(crate) async fn list_living_here(
    host: &Host,
    range: &SandboxRange,
) -> Result<Vec<SandboxInfo>> {
    let is_in_range = select_range(host, range).await?;
    let mut living = host.sandboxes.list_living();
    living.retain(|sandbox| is_in_range(sandbox.id));
    Ok(living.iter().map(|s| host.sandboxes.describe(s)).collect())
}

/// Returns a test for the ids between the two ends of a range.
async fn select_range(
    host: &Host,
    range: &SandboxRange,
) -> Result<impl Fn(SandboxId) -> bool + use<>> {
    let (after, until) = (range.after, range.until);
    let shards = match after.or(until) {
        Some(_) => Some(host.store.client.learn_shards().await?),
        None => None,
    };
    let place = move |id: SandboxId| (shards.map(|shards| shards.of_sandbox(&id)), id);
    Ok(move |id| {
        after.is_none_or(|after| place(after) < place(id))
            && until.is_none_or(|until| place(id) <= place(until))
    })
}

/// Asks all other hosts for their living sandboxes. Skips hosts that do not answer.
async fn ask_other_hosts(host: &Host, range: &SandboxRange) -> Result<Vec<SandboxInfo>> {
    let Some(membership) = &host.membership else {
        return Ok(Vec::new());
    };
    let hosts = host.store.client.hosts().await?;
    let others = hosts.iter().filter(|host| {
        host.id != membership.id.0[..] && HostState::of(host.state).is_some_and(|s| s.has_lease())
    });
    let addrs = others.filter_map(|host| host.addr.parse().ok());
    let lists = addrs.map(|addr| {
        let list = membership.peers.ask(addr, calls::list_sandbox_range(range));
        tokio::time::timeout(LIST_TIME, list)
    });
    let lists = futures::future::join_all(lists).await;
    let listed = lists.into_iter().flatten().flatten().flatten();
    // A host of an older release lists all sandboxes that it knows.
    Ok(listed.filter(|s| s.state != SandboxState::Dead).collect())
}

/// Replaces the description of each sandbox that lives elsewhere with that of its host.
fn prefer_living(known: Vec<SandboxInfo>, elsewhere: Vec<SandboxInfo>) -> Vec<SandboxInfo> {
    let mut elsewhere: HashMap<_, _> = elsewhere.into_iter().map(|s| (s.id, s)).collect();
    let choose = |known: SandboxInfo| elsewhere.remove(&known.id).unwrap_or(known);
    known.into_iter().map(choose).collect()
}
