//! Decides how long ready instances wait, and how many a host can afford.

use std::time::Duration;

/// The time of a series for a checkpoint with processes. Slower requests would find no instance.
pub(super) const SERIES_TIME_WITH_PROCESSES: Duration = Duration::from_secs(5);
/// The clocks of a waiting instance go on, so processes that nobody has asked for wait no longer.
pub(super) const MAX_UNASKED_WAIT: Duration = Duration::from_secs(1);
const MAX_OF_HOST: usize = 64;
const MAX_OF_TEAM: usize = 40;
/// Ready instances may take this percentage of the host's memory together.
const OWN_PERCENT: u64 = 25;
/// A new instance may fill the host up to this percentage.
const FILL_PERCENT: u64 = 75;
/// Above this percentage, all instances go. Admissions and evictions act only at higher ones.
const YIELD_PERCENT: u64 = 80;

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
