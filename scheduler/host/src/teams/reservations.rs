//! Keeps the reservations of teams in the store. `operations/quotas.rs` changes them.
//!
//! The store sums them up, so that many changes share a sync. Until every host can use that form, a
//! team has one sealed row, which hosts replace in turn. See `docs/design/82-teams.md`.

use std::time::{Duration, Instant};

use tidepool_proto::RefusalReason::{BeyondQuota, OtherReservations};
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::features::Feature;
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::needs;
use tidepool_proto::reservations::{encode_items, name_sealed_row};
use tidepool_proto::wire::request::ChangeReservations;
pub(crate) use tidepool_proto::wire::request::change_reservations::Change;
use tidepool_scheduler_core::quotas::{MAX_RESERVATIONS, Reservations};

use crate::error::Result;
use crate::keyed_locks::KeyedLocks;
use crate::store::transfer::Store;

/// How long a host trusts its last look at the releases in its cluster.
const RELEASES_TIME: Duration = Duration::from_secs(10);

/// A change of one team's reservations.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) team: &'a str,
    pub(crate) quotas: &'a TeamSettings,
    pub(crate) change: Change,
    pub(crate) items: &'a Reservations,
}

impl Request<'_> {
    /// Does to the sealed row what the store does to the other form. Returns whether all fits.
    fn apply(&self, all: &mut Reservations) -> bool {
        let mut fits = true;
        for (id, item) in &self.items.0 {
            match self.change {
                Change::Reserve => fits &= all.add(*id, *item, self.quotas).is_ok(),
                Change::Insist => _ = all.0.entry(*id).or_insert(*item),
                Change::ReleaseUnchanged if all.0.get(id) != Some(item) => {}
                Change::ReleaseUnchanged | Change::Release | Change::Clear => _ = all.0.remove(id),
            }
        }
        fits
    }

    fn encode(&self) -> ChangeReservations {
        ChangeReservations {
            team: self.team.into(),
            change: self.change.into(),
            items: encode_items(&self.items.0).into(),
            sandboxes: Some(self.quotas.sandboxes.unwrap_or(MAX_RESERVATIONS)),
            cpu_millis: self.quotas.cpu_millis,
            memory_bytes: self.quotas.memory_bytes,
            ..ChangeReservations::default()
        }
    }
}

pub(crate) struct ReservationBook {
    store: Store,
    /// False for a host that shares a store without a cluster: it cannot see the other hosts.
    knows_all_hosts: bool,
    /// Whether all store nodes and hosts were upgraded at the last look, and its time.
    is_upgraded: tokio::sync::Mutex<Option<(bool, Instant)>>,
    sealed_rows: KeyedLocks,
}

impl ReservationBook {
    pub(crate) fn new(store: Store, knows_all_hosts: bool) -> Self {
        Self {
            store,
            knows_all_hosts,
            is_upgraded: Default::default(),
            sealed_rows: KeyedLocks::default(),
        }
    }

    /// Returns false if a reservation does not fit the quotas.
    pub(crate) async fn change(&self, request: Request<'_>) -> Result<bool> {
        loop {
            let is_upgraded = self.is_upgraded().await?;
            if !is_upgraded && let Some(fits) = self.change_sealed_row(request).await? {
                return Ok(fits);
            }
            match self
                .store
                .client
                .change_reservations(request.encode())
                .await
            {
                Ok(()) => return Ok(true),
                Err(e) if e.reason() == Some(BeyondQuota) => return Ok(false),
                Err(e) if e.reason() != Some(OtherReservations) => return Err(e.into()),
                Err(_) if is_upgraded => self.replace_sealed_row(request.team).await?,
                Err(_) => {}
            }
        }
    }

    pub(crate) async fn list(&self, team: &str) -> Result<Reservations> {
        match self.store.find_domain_row(&name_sealed_row(team)).await? {
            Some((_, all)) => Ok(all),
            None => self.list_open(team).await,
        }
    }

    pub(crate) async fn clear(&self, team: &str) -> Result<()> {
        self.store.remove_domain_row(name_sealed_row(team)).await?;
        if self.list_open(team).await?.0.is_empty() {
            return Ok(());
        }
        let clear = ChangeReservations {
            team: team.into(),
            change: Change::Clear.into(),
            ..ChangeReservations::default()
        };
        Ok(self.store.client.change_reservations(clear).await?)
    }

    async fn list_open(&self, team: &str) -> Result<Reservations> {
        match self.store.client.read_reservations(team).await {
            // A store node of an older release does not know the request.
            Err(e) if e.kind() == tidepool_proto::ErrorKind::Invalid => Ok(Reservations::default()),
            listed => Ok(Reservations(listed?)),
        }
    }

    /// Returns `None` if the team's reservations are in the other form by now.
    async fn change_sealed_row(&self, request: Request<'_>) -> Result<Option<bool>> {
        let alone = self.sealed_rows.lock(request.team).await;
        let key = name_sealed_row(request.team);
        let fits = match (self.store.update_domain_row(key, |all| request.apply(all))).await {
            Err(e) if e.refusal == Some(OtherReservations) => return Ok(None),
            fits => fits?,
        };
        drop(alone);
        // A release that finds no row writes none, and so meets no refusal.
        let is_sealed = self.list_open(request.team).await?.0.is_empty();
        Ok(is_sealed.then_some(fits))
    }

    /// Hands the content of a team's sealed row to the store, unless the row changes meanwhile.
    async fn replace_sealed_row(&self, team: &str) -> Result<()> {
        let _alone = self.sealed_rows.lock(team).await;
        let Some(row) = self
            .store
            .client
            .read_row(None, &name_sealed_row(team))
            .await?
        else {
            return Ok(());
        };
        let all: Reservations = self.store.open_row(&row)?;
        let replacement = ChangeReservations {
            team: team.into(),
            change: Change::Insist.into(),
            items: encode_items(&all.0).into(),
            replaced: row.value,
            ..ChangeReservations::default()
        };
        Ok(self.store.client.change_reservations(replacement).await?)
    }

    async fn is_upgraded(&self) -> Result<bool> {
        let mut last = self.is_upgraded.lock().await;
        if let Some((is_upgraded, _)) = last.filter(|(_, at)| at.elapsed() < RELEASES_TIME) {
            return Ok(is_upgraded);
        }
        let client = &self.store.client;
        let is_upgraded = self.knows_all_hosts
            && client.has_feature(Feature::Reservations).await?
            && !client.hosts().await?.iter().any(needs_sealed_rows);
        *last = Some((is_upgraded, Instant::now()));
        Ok(is_upgraded)
    }
}

fn needs_sealed_rows(host: &HostRecord) -> bool {
    let lives = HostState::of(host.state).is_none_or(HostState::has_lease) || host.is_restarting();
    lives && !host.meets(&[needs::RESERVATIONS.into()])
}
