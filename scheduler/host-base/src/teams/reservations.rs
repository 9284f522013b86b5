//! Keeps the reservations of teams in the store. `operations/quotas.rs` changes them.
//!
//! The store sums them up, so that many changes share a sync. A team may still have a sealed row
//! instead, which the first change turns into sums. See `docs/design/82-teams.md`.

use tidepool_proto::RefusalReason::{BeyondQuota, OtherReservations};
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::reservations::{encode_items, name_sealed_row};
use tidepool_proto::wire::request::ChangeReservations;
pub use tidepool_proto::wire::request::change_reservations::Change;
use tidepool_scheduler_core::quotas::{MAX_RESERVATIONS, Reservations};

use crate::error::Result;
use crate::store::transfer::Store;

/// A change of one team's reservations.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub team: &'a str,
    pub quotas: &'a TeamSettings,
    pub change: Change,
    pub items: &'a Reservations,
}

impl Request<'_> {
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

pub struct ReservationBook {
    store: Store,
}

impl ReservationBook {
    pub(crate) fn new(store: Store) -> Self {
        Self { store }
    }

    /// Returns false if a reservation does not fit the quotas.
    pub async fn change(&self, request: Request<'_>) -> Result<bool> {
        let client = &self.store.client;
        loop {
            match client.change_reservations(request.encode()).await {
                Ok(()) => return Ok(true),
                Err(e) if e.reason() == Some(BeyondQuota) => return Ok(false),
                // A host of 0.8 without a cluster writes such a row whenever a team has no sums.
                Err(e) if e.reason() == Some(OtherReservations) => {
                    self.replace_sealed_row(request.team).await?;
                }
                Err(e) => return Err(e.into()),
            }
        }
    }

    pub async fn list(&self, team: &str) -> Result<Reservations> {
        let client = &self.store.client;
        match self.store.find_domain_row(&name_sealed_row(team)).await? {
            Some((_, all)) => Ok(all),
            None => Ok(Reservations(client.read_reservations(team).await?)),
        }
    }

    pub async fn clear(&self, team: &str) -> Result<()> {
        self.store.remove_domain_row(name_sealed_row(team)).await?;
        let clear = ChangeReservations {
            team: team.into(),
            change: Change::Clear.into(),
            ..ChangeReservations::default()
        };
        Ok(self.store.client.change_reservations(clear).await?)
    }

    /// Hands the content of a team's sealed row to the store, unless the row changes meanwhile.
    async fn replace_sealed_row(&self, team: &str) -> Result<()> {
        let client = &self.store.client;
        let Some(row) = client.read_row(None, &name_sealed_row(team)).await? else {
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
        Ok(client.change_reservations(replacement).await?)
    }
}
