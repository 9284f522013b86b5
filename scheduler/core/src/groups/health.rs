//! Counts the failed health checks of a starting service.
//!
//! A service becomes unhealthy at the moment at which it would under Docker. Further checks run
//! between the counted ones, so that a start does not wait for a long interval.

use std::time::Duration;

use tidepool_proto::api::groups::HealthCheck;

const DEFAULT_TIME_MS: u64 = 30_000;
const DEFAULT_RETRIES: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// The pause between two checks is this part of the time since the start.
const PAUSE_DIVISOR: u32 = 8;

pub struct HealthCounter {
    interval: Duration,
    start_period: Duration,
    /// The failures that make the service unhealthy.
    left: u32,
    /// Failures before this age of the service do not count.
    next_counted: Duration,
}

/// Docker takes 0 for the default.
fn choose_time(ms: Option<u64>) -> Duration {
    Duration::from_millis(ms.filter(|ms| *ms > 0).unwrap_or(DEFAULT_TIME_MS))
}

pub fn choose_timeout(check: &HealthCheck) -> Duration {
    choose_time(check.timeout_ms)
}

impl HealthCounter {
    pub fn new(check: &HealthCheck) -> Self {
        let interval = choose_time(check.interval_ms);
        Self {
            interval,
            start_period: Duration::from_millis(check.start_period_ms.unwrap_or(0)),
            left: check.retries.filter(|n| *n > 0).unwrap_or(DEFAULT_RETRIES),
            next_counted: interval,
        }
    }

    /// Notes a failure at this age of the service. Returns the pause before the next check, or
    /// nothing if the service is unhealthy.
    pub fn note_failure(&mut self, age: Duration) -> Option<Duration> {
        if age >= self.next_counted.max(self.start_period) {
            self.left = self.left.saturating_sub(1);
            self.next_counted = age.saturating_add(self.interval);
        }
        (self.left > 0).then(|| (age / PAUSE_DIVISOR).clamp(MIN_PAUSE, MAX_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_failure_of_each_interval_after_the_start_period_counts() {
        let mut counter = HealthCounter::new(&HealthCheck {
            interval_ms: Some(2000),
            retries: Some(3),
            start_period_ms: Some(5000),
            ..HealthCheck::default()
        });
        let is_over = |second: &u64| counter.note_failure(Duration::from_secs(*second)).is_none();
        assert_eq!((0..60).find(is_over), Some(9));
    }
}
