//! Limits the rate of a team's requests across hosts. Each host takes them from one budget in the
//! store, those of a second at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::api::teams::TeamInfo;
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_scheduler_core::quotas::RequestBudget;
use tokio::sync::Mutex;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::store::transfer::Store;

/// After this time without a write of the store, the host counts alone.
const STORE_TIME: Duration = Duration::from_secs(2);
const ALONE_TIME: Duration = Duration::from_secs(10);

/// This host's part of a team's budget.
#[derive(Default)]
struct Share {
    per_minute: u64,
    left: u64,
    refused_until: Option<Instant>,
    /// The budget as it was last seen.
    budget: RequestBudget,
    alone_until: Option<Instant>,
}

pub struct Rates {
    store: Store,
    shares: parking_lot::Mutex<HashMap<String, Arc<Mutex<Share>>>>,
}

fn name_row(team: &str) -> String {
    format!("requests/{team}/")
}

impl Rates {
    pub(super) fn new(store: Store) -> Self {
        let shares = Default::default();
        Self { store, shares }
    }

    /// Counts one request, or refuses it.
    pub async fn charge(&self, team: &TeamInfo) -> Result<()> {
        let Some(per_minute) = team.settings.requests_per_minute else {
            return Ok(());
        };
        let share = self
            .shares
            .lock()
            .entry(team.name.clone())
            .or_default()
            .clone();
        let mut share = share.lock().await;
        if share.per_minute != per_minute {
            *share = Share {
                per_minute,
                ..Share::default()
            };
        }
        if share.left == 0 && share.refused_until <= Some(Instant::now()) {
            match self.refill(&team.name, &mut share).await {
                Ok(taken) => share.left = taken,
                Err(us) => share.refused_until = Some(Instant::now() + Duration::from_micros(us)),
            }
        }
        if share.left > 0 {
            share.left -= 1;
            return Ok(());
        }
        let wait = share.refused_until.map(|until| until - Instant::now());
        let text = format!(
            "team {} has used its quota of {per_minute} requests a minute; try again in {} s",
            team.name,
            wait.unwrap_or_default().as_secs() + 1
        );
        Err(HostError::new(ErrorKind::Denied, text).because(ErrorReason::RateLimited))
    }

    /// Has the results of [`RequestBudget::take`].
    async fn refill(&self, team: &str, share: &mut Share) -> Result<u64, u64> {
        let per_minute = share.per_minute;
        let take = |budget: &mut RequestBudget| budget.take(per_minute, now_ms() * 1000);
        if share.alone_until <= Some(Instant::now()) {
            let change = |budget: &mut RequestBudget| (take(budget), *budget);
            let shared = self.store.update_domain_row(name_row(team), change);
            if let Ok(Ok((taken, budget))) = tokio::time::timeout(STORE_TIME, shared).await {
                share.budget = budget;
                return taken;
            }
            // The team must still be able to remove sandboxes from a full store.
            tracing::warn!(team, "cannot share the count of requests, counting alone");
            share.alone_until = Some(Instant::now() + ALONE_TIME);
        }
        take(&mut share.budget)
    }

    /// Fills the budget of a team.
    pub async fn reset(&self, team: &str) -> Result<()> {
        self.store.remove_domain_row(name_row(team)).await
    }
}
