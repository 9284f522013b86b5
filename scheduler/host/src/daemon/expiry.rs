//! Puts sandboxes to sleep or removes them at the end of their time to live. `chores.rs` starts the
//! loop on each host, but only one host of a domain watches. See `docs/design/89-lifetimes.md`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tidepool_host_client::{ACTOR, ClientError, HostClient, calls};
use tidepool_proto::api::events::OWN_ACTOR;
use tidepool_proto::api::{Lifetime, OnExpiry};
use tidepool_proto::hosts::HostState;
use tidepool_proto::{ErrorKind, ErrorReason, SandboxId, TurnNo, needs};
use tidepool_scheduler_core::expiry::{ExpiryWatch, Sighting};
use tidepool_store_client::SandboxRecord as StoredSandbox;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::clock::now_ms;
use crate::error::Result;
use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::lifetimes::{confirm_expiry, may_have_lifetimes};
use crate::sandbox::record::SandboxRecord;
use crate::state::lease;

const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause in a domain with few sandboxes.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// The pause of a host that leaves the watch to another.
const STANDBY_PAUSE: Duration = Duration::from_secs(5);
/// A pause is this many times as long as the listings before it.
const PAUSE_FACTOR: u32 = 50;
/// While no sandbox can expire, a pause is at least this long for each record.
const IDLE_PAUSE_PER_RECORD: Duration = Duration::from_millis(5);
/// The time between two listings in a domain that has announced no time to live.
const UNANNOUNCED_PAUSE: Duration = Duration::from_secs(600);
/// A listing that is this much later than the last ones suggest counts as an outage.
const STALL: Duration = Duration::from_secs(3);
/// Sandboxes that expire at the same time. Each may take a checkpoint.
const PARALLEL_EXPIRIES: usize = 8;

pub(super) async fn keep_expiring(host: Arc<Host>) {
    let mut watcher = Watcher::new(host);
    let (mut pause, mut durations) = (SHORTEST_PAUSE, [Duration::ZERO; 2]);
    loop {
        let before_pause = lease::now();
        tokio::time::sleep(pause).await;
        let began = lease::now();
        match watcher.list_sightings().await {
            Ok(Some(sightings)) => {
                // The store's client hides a short outage by its retries.
                let is_late = lease::now() - before_pause > pause + STALL + 4 * durations[1];
                watcher.expire_due(&sightings, (!is_late).then_some(pause));
                durations = [durations[1], lease::now() - began];
                let records = watcher.lifetimes.len() as u32;
                pause = choose_pause(durations, records, sightings.is_empty());
            }
            Ok(None) => {
                watcher.watch = ExpiryWatch::default();
                watcher.lifetimes.clear();
                watcher.listed_at = None;
                pause = STANDBY_PAUSE;
            }
            Err(e) => {
                tracing::debug!(error = %e, "cannot check the times to live");
                // The next listing is then the first sight of each sandbox.
                watcher.watch = ExpiryWatch::default();
            }
        }
    }
}

/// Chooses the pause after two listings of these `durations`.
fn choose_pause(durations: [Duration; 2], records: u32, is_idle: bool) -> Duration {
    let by_records = IDLE_PAUSE_PER_RECORD * records;
    // One slow listing must not cause a long pause, and neither must a slow machine.
    let by_cost = durations[0].min(durations[1]) * PAUSE_FACTOR;
    let pause = by_cost.clamp(SHORTEST_PAUSE, LONGEST_PAUSE + by_records);
    if is_idle {
        pause.max(by_records)
    } else {
        pause
    }
}

pub(super) struct Watcher {
    host: Arc<Host>,
    watch: ExpiryWatch,
    /// By sandbox: the last version of its record, and the lifetime that can end in that version.
    lifetimes: HashMap<SandboxId, (u64, Option<Lifetime>)>,
    /// The time of the last listing.
    listed_at: Option<Duration>,
    /// Each task returns its sandbox if it has failed.
    expiries: JoinSet<Option<Sighting>>,
    slots: Arc<Semaphore>,
}

impl Watcher {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            watch: ExpiryWatch::default(),
            lifetimes: HashMap::new(),
            listed_at: None,
            expiries: JoinSet::new(),
            slots: Arc::new(Semaphore::new(PARALLEL_EXPIRIES)),
        }
    }

    /// Takes one listing that follows the last by `passed`, and waits for its expiries.
    #[cfg(test)]
    pub(super) async fn look_after(&mut self, passed: Duration) {
        let sightings = self.list_sightings().await.unwrap().unwrap();
        self.expire_due(&sightings, Some(passed));
        while let Some(ended) = self.expiries.join_next().await {
            assert_eq!(ended.unwrap(), None);
        }
    }

    /// Lists the sandboxes that can expire. Returns `None` if another host watches.
    async fn list_sightings(&mut self) -> Result<Option<Vec<Sighting>>> {
        if !self.is_responsible().await? {
            return Ok(None);
        }
        if !self.is_listing_due().await {
            return Ok(Some(Vec::new()));
        }
        let all = self.host.store.client.sandboxes().await?;
        self.listed_at = Some(lease::now());
        let (earlier, mut sightings) = (std::mem::take(&mut self.lifetimes), Vec::new());
        // The time of a sandbox does not run during its creation.
        for stored in all.iter().filter(|stored| stored.last_turn > TurnNo(0)) {
            let (id, epoch) = (stored.id, stored.epoch);
            let lifetime = match earlier.get(&id) {
                Some(&(version, lifetime)) if version == stored.meta_version => lifetime,
                _ => self.read_lifetime(stored),
            };
            self.lifetimes.insert(id, (stored.meta_version, lifetime));
            sightings.extend(lifetime.map(|lifetime| Sighting {
                id,
                epoch,
                lifetime,
            }));
            // A host without a cluster lists from memory, and has no other way to learn of them.
            if let Some(sandbox) = self.host.sandboxes.get(id) {
                sandbox.settings.learn_labels(stored);
            }
        }
        Ok(Some(sightings))
    }

    async fn is_listing_due(&self) -> bool {
        let host = &self.host;
        // An operator of a separate store sets labels without this host.
        let needs_labels = host.membership.is_none() && !host.config.store.is_empty();
        // The restore of single sandboxes from a backup announces nothing.
        let is_recent = |at: Duration| lease::now() - at < UNANNOUNCED_PAUSE;
        needs_labels
            || !self.listed_at.is_some_and(is_recent)
            || (self.lifetimes.values()).any(|(_, lifetime)| lifetime.is_some())
            || may_have_lifetimes(host).await
    }

    /// The watch belongs to the living host with the lowest id. Two watchers would do no harm.
    async fn is_responsible(&self) -> Result<bool> {
        let Some(membership) = &self.host.membership else {
            return Ok(true);
        };
        let (mut hosts, need) = (
            self.host.store.client.hosts().await?,
            [needs::LIFETIMES.into()],
        );
        hosts.retain(|host| HostState::of(host.state).is_some_and(HostState::has_lease));
        let comes_first = hosts
            .iter()
            .all(|other| other.id[..] >= membership.id().0[..] || !other.meets(&need));
        Ok(comes_first && membership.has_lease())
    }

    /// A damaged record has no lifetime. Each request for its sandbox reports the damage.
    fn read_lifetime(&self, stored: &StoredSandbox) -> Option<Lifetime> {
        let record = SandboxRecord::open(&self.host.store, stored).ok()??;
        let is_awake = record.asleep_since_ms.is_none();
        (record.lifetime).filter(|lifetime| is_awake || lifetime.on_expiry == OnExpiry::Remove)
    }

    /// `passed` is the pause before the listing, or `None` after an outage.
    fn expire_due(&mut self, sightings: &[Sighting], passed: Option<Duration>) {
        while let Some(ended) = self.expiries.try_join_next() {
            if let Ok(Some(failed)) = ended {
                self.watch.note_failure(&failed);
            }
        }
        if passed.is_none() {
            self.watch.note_outage();
        }
        let passed = passed.unwrap_or_default();
        for expired in self.watch.observe(sightings, passed, now_ms()) {
            let (host, slots) = (self.host.clone(), self.slots.clone());
            self.expiries.spawn(async move {
                let _slot = slots.acquire().await;
                let error = expire_sandbox(&host, &expired).await.err()?;
                tracing::info!(sandbox = %expired.id, %error, "an expired sandbox stays");
                Some(expired)
            });
        }
    }
}

/// Asks this host's own API, which finds the sandbox's host, whatever the release of that is.
async fn expire_sandbox(host: &Host, expired: &Sighting) -> Result<(), String> {
    let confirmed = confirm_expiry(host, expired).await;
    let Some(record) = confirmed.map_err(|e| e.message)? else {
        return Ok(());
    };
    let api = HostClient::on_socket(&host.config.socket).with_header(ACTOR, OWN_ACTOR);
    let (id, name, lifetime) = (expired.id.to_string(), &record.name, expired.lifetime);
    let known = host.sandboxes.get(expired.id);
    let labels = known.map_or_else(
        || record.labels.clone(),
        |sandbox| sandbox.settings.labels(),
    );
    let done = match lifetime.on_expiry {
        OnExpiry::Sleep => api.ask(&calls::put_to_sleep(&id)).await.map(drop),
        OnExpiry::Remove => api.ask(&calls::remove_sandbox(&id, true)).await,
    };
    let note = |event: NewEvent| {
        let event = (event.about(name, expired.id).labelled(labels))
            .with("ttl_s", lifetime.ttl_s)
            .with("on_expiry", lifetime.on_expiry.name());
        let occasion = format!("{id} {} {}", expired.epoch, lifetime.renewed_ms);
        host.events.note(event.once_for(occasion));
    };
    match done {
        Ok(()) => {
            let result = match lifetime.on_expiry {
                OnExpiry::Sleep => "it sleeps",
                OnExpiry::Remove => "it is deleted",
            };
            let message = format!("the time to live of sandbox {name} has ended, so {result}");
            note(NewEvent::new("sandbox.timed_out", message));
            Ok(())
        }
        // A stopped sandbox takes nothing from a host, and needs no sleep.
        Err(ClientError::Api { error, .. })
            if error.reason == Some(ErrorReason::Dead) && lifetime.on_expiry == OnExpiry::Sleep =>
        {
            Ok(())
        }
        Err(e) => {
            if !matches!(e.kind(), ErrorKind::Unavailable | ErrorKind::NotFound) {
                let message = format!("sandbox {name} stays, although its time to live has ended");
                note(NewEvent::new("sandbox.overdue", message).with("error", &e));
            }
            Err(e.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_listings_lengthen_the_pause_only_as_far_as_the_records_justify() {
        let pause = |ms, records| choose_pause([Duration::from_millis(ms); 2], records, false);
        assert_eq!(pause(1, 10), SHORTEST_PAUSE);
        assert_eq!(pause(100, 10).as_secs(), 5);
        assert_eq!(pause(2000, 10).as_secs(), 10);
        assert_eq!(pause(2000, 100_000).as_secs(), 100);
    }
}
