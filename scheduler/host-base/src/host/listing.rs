//! Lists the sandboxes of all hosts, whole or in pages. The API and the status call it.
//!
//! The store knows which sandboxes exist. Only its host knows the state of a running one.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tidepool_host_client::calls;
use tidepool_proto::api::{SandboxInfo, SandboxRange, SandboxState};
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::teams::is_visible;
use tidepool_proto::{HostId, SandboxId};

use crate::error::Result;
use crate::host::Host;
use crate::membership::peers::Peers;
use crate::sandbox::record::SandboxRecord;

/// The time in which a host has to list its sandboxes.
const LIST_TIME: Duration = Duration::from_secs(2);
/// Assignments or images that are read at the same time.
const LOOKUPS: usize = 16;
/// The default and the largest `limit` of a page.
const MAX_PAGE: u32 = 1000;

/// Lists the sandboxes of all hosts, oldest first.
pub async fn list_everywhere(host: &Host, team: Option<&str>) -> Result<Vec<SandboxInfo>> {
    if host.membership.is_some() {
        host.sandboxes.learn_all().await?;
    }
    let mut all = host.sandboxes.describe_all();
    all.retain(|sandbox| is_visible(team, &sandbox.name));
    let mut elsewhere = ask_other_hosts(host, &SandboxRange::default()).await?;
    elsewhere.extend(list_waiting_here(host));
    Ok(prefer_living(all, elsewhere))
}

/// Lists the sandboxes that any host runs. It does not read the others.
pub async fn list_living_everywhere(host: &Host) -> Result<Vec<SandboxInfo>> {
    let all = SandboxRange::default();
    let mut living = list_living_here(host, &all).await?;
    let elsewhere = ask_other_hosts(host, &all).await?.into_iter();
    living.extend(elsewhere.filter(|sandbox| sandbox.state != SandboxState::Dead));
    Ok(living)
}

/// Lists the sandboxes that any host runs or lets wait for memory, oldest first and each once.
pub async fn list_held_everywhere(host: &Host, team: Option<&str>) -> Result<Vec<SandboxInfo>> {
    let all = SandboxRange::default();
    let mut held = list_held_here(host, &all).await?;
    held.extend(ask_other_hosts(host, &all).await?);
    held.retain(|sandbox| is_visible(team, &sandbox.name));
    // Both hosts of a move may list its sandbox. The newer instance counts.
    held.sort_by_key(|s| {
        (
            s.created_ms,
            s.id,
            s.state == SandboxState::Dead,
            Reverse(s.epoch),
        )
    });
    held.dedup_by_key(|sandbox| sandbox.id);
    Ok(held)
}

/// Adds up the bytes that sandboxes would need without deduplication.
pub async fn count_logical_bytes(host: &Host, living: &[SandboxInfo]) -> Result<u64> {
    let mut users: HashMap<&str, u64> = HashMap::new();
    for sandbox in living {
        *users.entry(&sandbox.image).or_default() += 1;
    }
    let mut bytes = living.iter().map(|sandbox| sandbox.checkpoint_bytes).sum();
    for batch in Vec::from_iter(users).chunks(LOOKUPS) {
        let lookups = batch
            .iter()
            .map(|(name, _)| host.images.records.look_up_image(name));
        for (image, (_, count)) in try_join_all(Vec::from_iter(lookups))
            .await?
            .iter()
            .zip(batch)
        {
            bytes += image.as_ref().map_or(0, |image| image.bytes) * count;
        }
    }
    Ok(bytes)
}

/// Counts the sandboxes of each host that shares its name, by its id. A sandbox's description has
/// only that name.
pub async fn count_on_namesakes(host: &Host, hosts: &[HostRecord]) -> HashMap<Vec<u8>, usize> {
    let is_present = |other: &&HostRecord| other.state != HostState::Removed.code();
    let present = hosts.iter().filter(is_present);
    let has_namesake = |one: &&HostRecord| {
        present
            .clone()
            .any(|other| other.name == one.name && other.id != one.id)
    };
    let (all, mut counts) = (SandboxRange::default(), HashMap::new());
    for one in Vec::from_iter(present.clone().filter(has_namesake)) {
        let has_lease = HostState::of(one.state).is_some_and(HostState::has_lease);
        let mut held = match &host.membership {
            Some(own) if one.id == own.id().0[..] => list_living_here(host, &all).await.ok(),
            Some(own) if has_lease => ask_host(&own.peers, one, &all).await,
            _ => None,
        }
        .unwrap_or_default();
        held.retain(|sandbox| sandbox.state != SandboxState::Dead);
        counts.insert(one.id.to_vec(), held.len());
    }
    counts
}

/// Lists a page of the sandboxes of all hosts, in the store's order.
pub async fn list_page(
    host: &Host,
    team: Option<&str>,
    range: &SandboxRange,
) -> Result<Vec<SandboxInfo>> {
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
            if !is_visible(team, &stored.name) {
                continue;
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
    let mut elsewhere = ask_other_hosts(host, &covered).await?;
    elsewhere.extend(list_waiting_here(host));
    Ok(prefer_living(page, elsewhere))
}

/// Lists the sandboxes of a range that live here or wait here for memory, for another host.
pub async fn list_held_here(host: &Host, range: &SandboxRange) -> Result<Vec<SandboxInfo>> {
    let mut held = list_living_here(host, range).await?;
    let is_in_range = select_range(host, range).await?;
    let waiting = list_waiting_here(host).into_iter();
    held.extend(waiting.filter(|sandbox| is_in_range(sandbox.id)));
    Ok(held)
}

/// Lists the sandboxes that are assigned to this host and lack memory. They are dead and stranded.
fn list_waiting_here(host: &Host) -> Vec<SandboxInfo> {
    let Some(membership) = &host.membership else {
        return Vec::new();
    };
    let describe = |id: SandboxId| {
        let (wait, sandbox) = (membership.find_wait(id)?, host.sandboxes.get(id)?);
        let mut info = host.sandboxes.describe(&sandbox);
        info.stranded = Some(wait.describe());
        (info.state == SandboxState::Dead).then_some(info)
    };
    let waits = membership.moves.list_waits();
    waits.into_keys().filter_map(describe).collect()
}

/// Lists the sandboxes of a range that are not dead on this host.
async fn list_living_here(host: &Host, range: &SandboxRange) -> Result<Vec<SandboxInfo>> {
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

/// Lists the sandboxes that live on all other hosts, or wait there for memory.
async fn ask_other_hosts(host: &Host, range: &SandboxRange) -> Result<Vec<SandboxInfo>> {
    let Some(membership) = &host.membership else {
        return Ok(Vec::new());
    };
    let mut others = host.store.client.hosts().await?;
    others.retain(|host| {
        host.id != membership.id().0[..] && HostState::of(host.state).is_some_and(|s| s.has_lease())
    });
    let lists = (others.iter()).map(|other| ask_host(&membership.peers, other, range));
    let lists = futures::future::join_all(lists).await;
    let (mut living, mut silent) = (Vec::new(), Vec::new());
    for (other, list) in others.into_iter().zip(lists) {
        match list {
            Some(list) => living.extend(list),
            None => silent.push(other),
        }
    }
    // A sandbox may die while its host makes the list.
    living.retain(|sandbox| sandbox.state != SandboxState::Dead || sandbox.stranded.is_some());
    if !silent.is_empty() {
        let assigned = list_assigned(host, range, &silent, &living).await?;
        living.extend(assigned);
    }
    Ok(living)
}

/// Asks a host for its sandboxes. Returns `None` if it does not respond, but may well run some.
async fn ask_host(
    peers: &Peers,
    other: &HostRecord,
    range: &SandboxRange,
) -> Option<Vec<SandboxInfo>> {
    if other.is_restarting() {
        return None;
    }
    let (addr, since) = (other.addr.parse().ok()?, Instant::now());
    let list = peers.ask(addr, calls::list_sandbox_range(range));
    if let Ok(Ok(list)) = tokio::time::timeout(LIST_TIME, list).await {
        return Some(list);
    }
    peers.links.suspect(addr);
    // A prompt refusal means that its daemon has ended, unless its lease goes on.
    let has_ended = since.elapsed() < LIST_TIME && !peers.links.stays_broken(addr);
    has_ended.then(Vec::new)
}

/// Lists as living the sandboxes that the store assigns to `silent` hosts, unless they are
/// `listed`.
async fn list_assigned(
    host: &Host,
    range: &SandboxRange,
    silent: &[HostRecord],
    listed: &[SandboxInfo],
) -> Result<Vec<SandboxInfo>> {
    let mut open = list_candidates(host, silent).await?;
    let is_in_range = select_range(host, range).await?;
    let listed: HashSet<SandboxId> = listed.iter().map(|sandbox| sandbox.id).collect();
    open.retain(|s| s.state == SandboxState::Dead && is_in_range(s.id) && !listed.contains(&s.id));
    let mut assigned = Vec::new();
    for batch in open.chunks(LOOKUPS) {
        let lookups = batch.iter().map(|s| describe_if_assigned(host, s, silent));
        let found = try_join_all(lookups).await?;
        assigned.extend(found.into_iter().flatten());
    }
    Ok(assigned)
}

/// Describes the sandboxes that may be assigned to these hosts.
async fn list_candidates(host: &Host, holders: &[HostRecord]) -> Result<Vec<SandboxInfo>> {
    let mut ids = Vec::new();
    for holder in holders {
        let id = HostId(holder.id[..].try_into().unwrap_or_default());
        ids.extend(host.store.client.list_host_sandboxes(id).await?);
    }
    ids.sort();
    ids.dedup();
    let found = host.sandboxes.learn_each(&ids).await?;
    Ok(found.iter().map(|s| host.sandboxes.describe(s)).collect())
}

async fn describe_if_assigned(
    host: &Host,
    known: &SandboxInfo,
    silent: &[HostRecord],
) -> Result<Option<SandboxInfo>> {
    let client = &host.store.client;
    let assignment = client.assignment(known.id).await?.assignment;
    let holder = assignment.filter(|a| a.wanted).and_then(|a| {
        let at = if a.leaving.is_empty() {
            a.holder
        } else {
            a.leaving
        };
        silent.iter().find(|other| other.id == at)
    });
    let Some(holder) = holder else {
        return Ok(None);
    };
    let Some(stored) = client.sandbox(known.id).await? else {
        return Ok(None);
    };
    let record = SandboxRecord::open(&host.store, &stored)?;
    Ok(record.map(|record| SandboxInfo {
        state: SandboxState::of_running(record.pause.is_some()),
        host: Some(holder.name.clone()),
        asleep_since_ms: None,
        epoch: stored.epoch,
        turn: stored.last_turn,
        ..known.clone()
    }))
}

/// Replaces the description of each sandbox that lives elsewhere or waits with that of its host.
fn prefer_living(known: Vec<SandboxInfo>, mut elsewhere: Vec<SandboxInfo>) -> Vec<SandboxInfo> {
    // A host may report the wait of a sandbox that another host has just started. The last counts.
    elsewhere.sort_by_key(|sandbox| sandbox.state != SandboxState::Dead);
    let mut elsewhere: HashMap<_, _> = elsewhere.into_iter().map(|s| (s.id, s)).collect();
    let choose = |known: SandboxInfo| match elsewhere.remove(&known.id) {
        Some(other) if other.state == SandboxState::Dead && known.state != other.state => known,
        // This host has just read these from the store. The other host may not know of a change.
        Some(living) => SandboxInfo {
            lifetime: known.lifetime,
            main_command: known.main_command.or(living.main_command),
            labels: known.labels,
            retention_labels: known.retention_labels,
            ..living
        },
        None => known,
    };
    known.into_iter().map(choose).collect()
}
