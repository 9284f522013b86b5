//! Decides when requests form a series, and how many ready instances a host can afford.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Two equal requests within this time are a series, whose instances wait for as long.
pub(super) const SERIES_TIME: Duration = Duration::from_secs(20);
/// The same time for a checkpoint with processes. Slower requests would find no instance left.
pub(super) const SERIES_TIME_WITH_PROCESSES: Duration = Duration::from_secs(5);
/// The clocks of a waiting instance go on, so processes that nobody has asked for wait no longer.
pub(super) const MAX_UNASKED_WAIT: Duration = Duration::from_secs(1);
/// The most instances of one series of forks.
pub(super) const MAX_OF_SERIES: usize = 4;
const MAX_REMEMBERED: usize = 256;
const MAX_OF_HOST: usize = 64;
const MAX_OF_TEAM: usize = 40;
/// Ready instances may take this percentage of the host's memory together.
const OWN_PERCENT: u64 = 25;
/// A new instance may fill the host up to this percentage.
const FILL_PERCENT: u64 = 75;
/// Above this percentage, all instances go. Admissions and evictions act only at higher ones.
const YIELD_PERCENT: u64 = 80;

/// The kinds of recent requests, oldest first.
pub(super) struct Recent<K>(VecDeque<(K, Instant)>);

impl<K: PartialEq> Recent<K> {
    pub(super) fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Notes a request, and returns whether an equal request came at most `gap` before.
    pub(super) fn add(&mut self, kind: K, now: Instant, gap: Duration) -> bool {
        let position = self.0.iter().position(|(known, _)| *known == kind);
        let earlier = position.and_then(|position| self.0.remove(position));
        if self.0.len() == MAX_REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back((kind, now));
        earlier.is_some_and(|(_, at)| now - at <= gap)
    }
}

/// Refuses a further instance beside so many of the host, and of the sandbox's team.
pub(super) fn check_counts(of_host: usize, of_team: usize) -> Result<(), String> {
    if of_team >= MAX_OF_TEAM {
        Err(format!(
            "a team has at most {MAX_OF_TEAM} ready instances on a host"
        ))
    } else if of_host >= MAX_OF_HOST {
        Err(format!("a host has at most {MAX_OF_HOST} ready instances"))
    } else {
        Ok(())
    }
}

/// The memory of a host.
#[derive(Clone, Copy)]
pub(super) struct Memory {
    pub(super) total_bytes: u64,
    /// This includes `ready_bytes`.
    pub(super) used_bytes: u64,
    pub(super) ready_bytes: u64,
}

impl Memory {
    pub(super) fn has_room_for(self, bytes: u64) -> bool {
        self.ready_bytes.saturating_add(bytes) <= self.total_bytes / 100 * OWN_PERCENT
            && self.used_bytes.saturating_add(bytes) <= self.total_bytes / 100 * FILL_PERCENT
    }

    pub(super) fn is_short(self) -> bool {
        self.used_bytes > self.total_bytes / 100 * YIELD_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_equal_request_in_time_begins_a_series() {
        let (mut recent, now) = (Recent::new(), Instant::now());
        assert!(!recent.add(0, now, SERIES_TIME) && !recent.add(1, now, SERIES_TIME));
        assert!(recent.add(0, now + SERIES_TIME, SERIES_TIME));
        assert!(recent.add(0, now + 2 * SERIES_TIME, SERIES_TIME));
        assert!(!recent.add(1, now + 2 * SERIES_TIME, SERIES_TIME));
        assert!((2..1000).all(|kind| !recent.add(kind, now, SERIES_TIME)));
        assert_eq!(recent.0.len(), MAX_REMEMBERED);
    }

    #[test]
    fn one_team_cannot_take_all_places() {
        assert!(check_counts(MAX_OF_TEAM, MAX_OF_TEAM).is_err());
        assert!(check_counts(MAX_OF_TEAM, 0).is_ok());
        assert!(check_counts(MAX_OF_HOST, 0).is_err());
    }

    #[test]
    fn instance_that_fits_causes_no_shortage() {
        let host = |used_bytes, ready_bytes| Memory {
            total_bytes: 1000,
            used_bytes,
            ready_bytes,
        };
        assert!(host(200, 200).has_room_for(50) && !host(200, 200).has_room_for(51));
        assert!(host(700, 0).has_room_for(50) && !host(700, 0).has_room_for(51));
        assert!(!host(750, 50).is_short() && host(801, 50).is_short());
    }
}
