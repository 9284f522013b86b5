//! Puts sandboxes to sleep or removes them at the end of their time to live. `chores.rs` starts the
//! loop on each host, but only one host of a domain watches. See `docs/design/89-lifetimes.md`.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tidepool_host_client::{ACTOR, ClientError, HostClient, calls};
use tidepool_proto::api::OnExpiry;
use tidepool_proto::api::events::OWN_ACTOR;
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_scheduler_core::expiry::{ExpiryWatch, Sighting};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::clock::now_ms;
use crate::error::Result;
use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::lifetimes::confirm_expiry;
use crate::state::lease;

const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// The pause of a host that leaves the watch to another.
const STANDBY_PAUSE: Duration = Duration::from_secs(5);
/// A pause is this many times as long as the readings before it.
const PAUSE_FACTOR: u32 = 20;
/// A reading that is this much later than the last ones suggest counts as an outage.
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
                // One slow reading must not cause a long pause.
                let by_cost = durations[0].min(durations[1]) * PAUSE_FACTOR;
                pause = by_cost.clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            }
            Ok(None) => {
                watcher.watch = ExpiryWatch::default();
                pause = STANDBY_PAUSE;
            }
            Err(e) => {
                tracing::debug!(error = %e, "cannot check the times to live");
                // The next reading is then the first sight of each sandbox.
                watcher.watch = ExpiryWatch::default();
            }
        }
    }
}

/// Lets a host with a gateway enforce the time-outs of recent sandboxes too, whatever happens to
/// the host that watches.
pub(super) async fn keep_following_gateway_records(host: Arc<Host>) {
    if host.config.e2b.is_none() {
        return;
    }
    loop {
        if !host.catalog.is_watcher()
            && let Err(e) = host.update_catalog(false).await
        {
            tracing::debug!(error = %e, "cannot check the time-outs of sandboxes");
        }
        tokio::time::sleep(SHORTEST_PAUSE).await;
    }
}

/// Chooses the host that watches. A new watcher reads all records, so spot hosts come last.
fn choose_watcher(hosts: &[HostRecord]) -> Option<&HostRecord> {
    let has_lease =
        |host: &&HostRecord| HostState::of(host.state).is_some_and(HostState::has_lease);
    let able = hosts.iter().filter(has_lease);
    // The store forgets a lost spot host soonest, and a host with a store node never.
    let memory = |host: &HostRecord| Reverse(host.forget_after_s.wrapping_sub(1));
    able.min_by_key(|host| (host.is_restarting(), memory(host), &host.id))
}

pub(super) struct Watcher {
    host: Arc<Host>,
    watch: ExpiryWatch,
    /// Each task returns its sandbox if it has failed.
    expiries: JoinSet<Option<Sighting>>,
    slots: Arc<Semaphore>,
}

impl Watcher {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            watch: ExpiryWatch::default(),
            expiries: JoinSet::new(),
            slots: Arc::new(Semaphore::new(PARALLEL_EXPIRIES)),
        }
    }

    /// Takes one reading that follows the last by `passed`, and waits for its expiries.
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
        let (host, is_watcher) = (&self.host, self.is_responsible().await?);
        host.catalog.set_watcher(is_watcher);
        if !is_watcher {
            if host.config.e2b.is_none() {
                host.catalog.reset().await;
            }
            return Ok(None);
        }
        host.update_catalog(true).await?;
        Ok(Some(host.catalog.list_sightings()))
    }

    /// Two watchers would do no harm.
    async fn is_responsible(&self) -> Result<bool> {
        let Some(membership) = &self.host.membership else {
            return Ok(true);
        };
        let hosts = self.host.store.client.hosts().await?;
        let is_chosen = choose_watcher(&hosts).is_none_or(|host| host.id == membership.id().0[..]);
        Ok(is_chosen && membership.has_lease())
    }

    /// `passed` is the pause before the reading, or `None` after an outage.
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

/// Asks this host's own API, which finds the sandbox's host.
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
    fn lasting_host_with_a_lease_watches_before_a_spot_host_with_a_lower_id() {
        let host = |id: u8, state: HostState, forget_after_s| HostRecord {
            id: vec![id; 16].into(),
            state: state.code(),
            forget_after_s,
            ..HostRecord::default()
        };
        let (active, lost) = (HostState::Active, HostState::Lost);
        let mut hosts = [host(1, active, 60), host(2, lost, 0), host(3, active, 0)];
        assert_eq!(choose_watcher(&hosts), Some(&hosts[2]));
        hosts[2].state = lost.code();
        assert_eq!(choose_watcher(&hosts), Some(&hosts[0]));
    }
}
