//! Sums up the sandboxes of all hosts, and describes one page of them. The API calls this.

use std::collections::HashSet;

use futures::future::try_join_all;
use tidepool_proto::api::overview::{Overview, OverviewRange};
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::teams::{is_visible, strip_team};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_store_client::operator::nodes::estimate_stored_bytes;

use crate::error::Result;
use crate::host::Host;
use crate::host::listing::{count_logical_bytes, list_living_everywhere};

const DEFAULT_SANDBOXES: u32 = 25;
const MAX_SANDBOXES: u32 = 200;

pub async fn read_overview(
    host: &Host,
    team: Option<&str>,
    range: &OverviewRange,
) -> Result<Overview> {
    host.sandboxes.learn_all_if_due().await?;
    let mut living = list_living_everywhere(host).await?;
    living.retain(|sandbox| is_visible(team, &sandbox.name));
    // Both hosts of a move may list its sandbox. The newer epoch counts.
    living.sort_by(|a, b| (&a.name, b.epoch).cmp(&(&b.name, a.epoch)));
    living.dedup_by_key(|sandbox| sandbox.id);
    let living_ids: HashSet<SandboxId> = living.iter().map(|sandbox| sandbox.id).collect();
    let mut others = host.sandboxes.list();
    others.retain(|s| !living_ids.contains(&s.id) && is_visible(team, &s.record.name));
    let total = living.len() + others.len();
    let logical_bytes = count_logical_bytes(host, &living).await?;

    let search = range.search.as_deref().unwrap_or("").to_lowercase();
    let is_found = |name: &str| {
        let shown = if team.is_some() {
            strip_team(name)
        } else {
            name
        };
        shown.to_lowercase().contains(&search)
    };
    living.retain(|s| is_found(&s.name) && (range.host.is_none() || s.host == range.host));
    others.retain(|s| range.host.is_none() && is_found(&s.record.name));
    others.sort_by(|a, b| a.record.name.cmp(&b.record.name));
    let matches = living.len() + others.len();

    let skip = range.skip.unwrap_or(0) as usize;
    let limit = range.limit.unwrap_or(DEFAULT_SANDBOXES).min(MAX_SANDBOXES) as usize;
    let others = others.iter().skip(skip.saturating_sub(living.len()));
    let mut page: Vec<SandboxInfo> = living.into_iter().skip(skip).take(limit).collect();
    let absent: Vec<SandboxId> = others.take(limit - page.len()).map(|s| s.id).collect();
    let absent = try_join_all(absent.into_iter().map(|id| describe_absent(host, id))).await?;
    page.extend(absent.into_iter().flatten());
    Ok(Overview {
        host: host.config.choose_host_name(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        is_in_cluster: host.membership.is_some(),
        living: living_ids.len() as u64,
        total: total as u64,
        logical_bytes,
        stored_bytes: match team {
            Some(team) => host.teams.storage.estimate(team).await?.stored_bytes,
            None => estimate_stored_bytes(&host.store.client).await?,
        },
        matches: matches as u64,
        sandboxes: page,
    })
}

/// Describes a sandbox that no host has listed. Returns `None` if it is gone.
async fn describe_absent(host: &Host, id: SandboxId) -> Result<Option<SandboxInfo>> {
    let Some(stored) = host.store.client.sandbox(id).await? else {
        return Ok(None);
    };
    let mut info = match host.locator().show_sandbox(&id.into()).await {
        Err(e) if e.kind == ErrorKind::NotFound => return Ok(None),
        shown => shown?,
    };
    // Other hosts may have run it since this one learned of it.
    if info.state == SandboxState::Dead && info.checkpoint != stored.head {
        (info.epoch, info.turn) = (stored.epoch, stored.last_turn);
        (info.checkpoint, info.checkpoint_bytes) = (stored.head, 0);
    }
    Ok(Some(info))
}
