//! The arithmetic of a team's quotas. See `docs/design/82-teams.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidepool_proto::SandboxId;
use tidepool_proto::api::teams::{TeamSettings, TeamUsage};
pub use tidepool_proto::reservations::Reservation;

/// So many reservations fit one row of the store.
pub const MAX_RESERVATIONS: u64 = 3000;
pub const MAX_REQUESTS_PER_MINUTE: u64 = 6_000_000;
/// A sandbox without a CPU limit counts as this.
pub const DEFAULT_CPU_MILLIS: u32 = 1000;
/// A younger reservation stands even if nothing runs: its sandbox may be about to start.
pub const GRACE_MS: u64 = 60_000;
const MINUTE_US: u64 = 60_000_000;

pub fn build_reservation(
    cpu_millis: Option<u32>,
    memory_bytes: Option<u64>,
    now_ms: u64,
) -> Reservation {
    Reservation {
        cpu_millis: cpu_millis.unwrap_or(DEFAULT_CPU_MILLIS),
        memory_bytes: memory_bytes.unwrap_or(0),
        since_ms: now_ms,
    }
}

/// A quota that a new sandbox would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    #[error("its quota of running sandboxes is {quota}; stop one with `tidepool sandbox stop`")]
    Sandboxes { quota: u64 },
    #[error(
        "its quota of CPUs is {}, and it would use {}; stop a sandbox, or lower --cpus",
        *.quota as f64 / 1e3, *.wanted as f64 / 1e3
    )]
    Cpus { quota: u64, wanted: u64 },
    #[error(
        "its quota of memory is {} MiB, and it would use {}; stop a sandbox, or lower --memory",
        .quota >> 20, .wanted.div_ceil(1 << 20)
    )]
    Memory { quota: u64, wanted: u64 },
}

/// Returns whether a team has a quota for which hosts keep [`Reservations`].
pub fn needs_reservations(team: &TeamSettings) -> bool {
    team.sandboxes
        .or(team.cpu_millis)
        .or(team.memory_bytes)
        .is_some()
}

/// All reservations of a team. They may include sandboxes that have ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservations(pub BTreeMap<SandboxId, Reservation>);

impl Reservations {
    pub fn sum_up(&self) -> TeamUsage {
        let all = || self.0.values();
        TeamUsage {
            sandboxes: self.0.len() as u64,
            cpu_millis: all().map(|r| u64::from(r.cpu_millis)).sum(),
            memory_bytes: all().fold(0, |sum, r| sum.saturating_add(r.memory_bytes)),
            ..TeamUsage::default()
        }
    }

    /// Adds a reservation if it fits. One that exists and does not grow is renewed, also under a
    /// lowered quota.
    pub fn add(
        &mut self,
        id: SandboxId,
        new: Reservation,
        team: &TeamSettings,
    ) -> Result<(), Excess> {
        let old = self.0.insert(id, new);
        if old.is_some_and(|old| old.covers(new)) {
            return Ok(());
        }
        self.check(team).inspect_err(|_| {
            self.0.remove(&id);
            self.0.extend(old.map(|old| (id, old)));
        })
    }

    fn check(&self, team: &TeamSettings) -> Result<(), Excess> {
        let usage = self.sum_up();
        let quota = team.sandboxes.unwrap_or(MAX_RESERVATIONS);
        if usage.sandboxes > quota {
            return Err(Excess::Sandboxes { quota });
        }
        let wanted = usage.cpu_millis;
        if let Some(quota) = team.cpu_millis.filter(|quota| wanted > *quota) {
            return Err(Excess::Cpus { quota, wanted });
        }
        let wanted = usage.memory_bytes;
        if let Some(quota) = team.memory_bytes.filter(|quota| wanted > *quota) {
            return Err(Excess::Memory { quota, wanted });
        }
        Ok(())
    }

    /// Lists the reservations that may be dropped if their sandbox does not run.
    pub fn list_old(&self, now_ms: u64) -> Vec<SandboxId> {
        let old = (self.0.iter()).filter(|(_, r)| now_ms.abs_diff(r.since_ms) > GRACE_MS);
        old.map(|(id, _)| *id).collect()
    }
}

/// Estimates the bytes of one sandbox's older checkpoints, from its turns and checkpoints in their
/// order. Checkpoints share most of their chunks, so each counts only with its changes.
#[derive(Debug, Clone, Copy, Default)]
pub struct HistoryTally {
    /// The bytes that all checkpoints so far have added.
    added: u64,
    /// The bytes that turns have sent since the last checkpoint. Their own may have been removed.
    sent: u64,
    last_size: u64,
}

impl HistoryTally {
    pub fn add_turn(&mut self, sent_bytes: u64) {
        self.sent = self.sent.saturating_add(sent_bytes);
    }

    /// Adds a checkpoint that exists, after its turn. Its growth counts also if no turn sent it.
    pub fn add_checkpoint(&mut self, size: u64) {
        let growth = size.saturating_sub(self.last_size);
        self.added = self.added.saturating_add(self.sent.clamp(growth, size));
        (self.sent, self.last_size) = (0, size);
    }

    pub fn count_beyond(&self, newest_size: u64) -> u64 {
        self.added.saturating_sub(newest_size)
    }
}

/// The requests that a team may still send. It holds those of one minute, and refills evenly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestBudget {
    full_at_us: u64,
}

impl RequestBudget {
    /// Takes the requests of up to one second, and returns their number. The error is the time
    /// until the next one, in microseconds.
    pub fn take(&mut self, per_minute: u64, now_us: u64) -> Result<u64, u64> {
        let cost_us = MINUTE_US / per_minute.clamp(1, MAX_REQUESTS_PER_MINUTE);
        // A host whose clock is far ahead must not block the team for that long.
        if self.full_at_us > now_us + 2 * MINUTE_US {
            self.full_at_us = now_us + MINUTE_US;
        }
        let spent_us = self.full_at_us.saturating_sub(now_us);
        let taken = (MINUTE_US.saturating_sub(spent_us) / cost_us).min(per_minute.div_ceil(60));
        if taken == 0 {
            return Err((spent_us + cost_us).saturating_sub(MINUTE_US));
        }
        self.full_at_us = now_us + spent_us + taken * cost_us;
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_gives_one_minute_at_once_and_then_its_rate() {
        for per_minute in [1, 7, 60, 1000] {
            let (mut budget, mut taken) = (RequestBudget::default(), 0);
            for now_us in (0..=3 * MINUTE_US).step_by(100_000) {
                while let Ok(count) = budget.take(per_minute, now_us) {
                    taken += count;
                }
            }
            assert_eq!(taken, 4 * per_minute);
            let next_us = 3 * MINUTE_US + budget.take(per_minute, 3 * MINUTE_US).unwrap_err();
            assert!(budget.take(per_minute, next_us - 1).is_err());
            assert_eq!(budget.take(per_minute, next_us), Ok(1));
        }
    }

    #[test]
    fn history_counts_only_bytes_that_the_newest_checkpoint_lacks() {
        // Each turn has its sent bytes, and the size of its checkpoint unless that was removed.
        let count = |turns: &[(u64, Option<u64>)], newest_size| {
            let mut tally = HistoryTally::default();
            for (sent, size) in turns {
                tally.add_turn(*sent);
                size.iter().for_each(|size| tally.add_checkpoint(*size));
            }
            tally.count_beyond(newest_size)
        };
        let first = (10, Some(10));
        assert_eq!(count(&[first, (5, Some(15))], 15), 0, "a new file");
        assert_eq!(count(&[first, (4, Some(10))], 10), 4, "a rewrite");
        assert_eq!(count(&[first, (0, Some(3))], 3), 7, "a deletion");
        assert_eq!(count(&[first, (5, Some(15))], 10), 5, "a rollback");
        assert_eq!(count(&[(0, Some(10)), (4, Some(10))], 10), 4, "a fork");
        assert_eq!(count(&[first, (9, None), (9, Some(10))], 10), 10);
        assert_eq!(count(&[(10, None), (10, Some(10))], 10), 0);
    }

    #[test]
    fn clock_that_was_a_day_ahead_delays_one_request() {
        let mut budget = RequestBudget::default();
        budget.take(60, 1440 * MINUTE_US).unwrap();
        assert_eq!(budget.take(60, 0), Err(1_000_000));
        assert_eq!(budget.take(60, 1_000_000), Ok(1));
    }

    #[test]
    fn refused_reservation_leaves_nothing_and_a_renewed_one_is_young() {
        let team = TeamSettings {
            memory_bytes: Some(10),
            ..TeamSettings::default()
        };
        let (mut all, [a, b]) = (Reservations::default(), [1, 2].map(|n| SandboxId([n; 16])));
        let of = |memory, now_ms| build_reservation(None, Some(memory), now_ms);
        all.add(a, of(6, 0), &team).unwrap();
        assert!(all.add(b, of(u64::MAX, 0), &team).is_err());
        all.add(b, of(4, 0), &team).unwrap();
        all.add(a, of(6, GRACE_MS), &team).unwrap();
        assert_eq!(all.list_old(GRACE_MS + 1), [b]);
    }
}
