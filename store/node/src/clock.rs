//! The clock of leases.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The time since the machine started. It never goes back and counts times of sleep.
pub(crate) struct Clock;

impl Clock {
    pub(crate) fn now(&self) -> Duration {
        let time = clock_gettime(ClockId::Boottime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }
}
