//! The random numbers and the time that `raid.rs` gives to each attack.

use std::time::Instant;

use tidepool_cluster_tests::random::Random;

/// One attacking process.
pub(crate) struct Raider {
    pub(crate) random: Random,
    pub(crate) until: Instant,
}

impl Raider {
    pub(crate) fn has_time(&self) -> bool {
        Instant::now() < self.until
    }

    /// Sleeps until the time of this attack is up, then drops `held`.
    pub(crate) fn hold<T>(&self, held: T) {
        let left = self.until.saturating_duration_since(Instant::now());
        std::thread::sleep(left);
        drop(held);
    }
}
