//! Times and counts the health checks of a starting service.
//!
//! A service is first checked, and becomes unhealthy, at the moments at which it would under
//! Docker. An earlier check could meet the temporary server of a database's initialisation.
//! Further checks run between the counted ones, so that a start does not wait for a long interval.

use std::time::Duration;

use tidepool_proto::api::groups::{Group, HealthCheck};

use super::checks::MAX_START_S;

const DEFAULT_TIME_MS: u64 = 30_000;
const DEFAULT_START_INTERVAL_MS: u64 = 5000;
/// The time for the start of a group, beside that of its checks.
const BASE_START_S: u32 = 600;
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

/// Returns the age of a service, in milliseconds, at which Docker first checks it.
pub fn time_first_check(check: &HealthCheck) -> u64 {
    let (given, default) = match check.start_period_ms {
        Some(1..) => (check.start_interval_ms, DEFAULT_START_INTERVAL_MS),
        _ => (check.interval_ms, DEFAULT_TIME_MS),
    };
    given.filter(|ms| *ms > 0).unwrap_or(default)
}

/// Returns the seconds that the start of a group may take. Its checks may run one after the other.
pub fn choose_start_limit(group: &Group) -> u32 {
    let measure = |check: &HealthCheck| {
        let counter = HealthCounter::new(check);
        let round = counter.interval.saturating_add(choose_timeout(check));
        let all = round.saturating_mul(counter.left);
        u32::try_from(all.saturating_add(counter.start_period).as_secs()).unwrap_or(u32::MAX)
    };
    let checks = group.services.iter().flat_map(|own| &own.health_check);
    let needed = checks.map(measure).fold(BASE_START_S, u32::saturating_add);
    group.start_timeout_s.unwrap_or(needed.min(MAX_START_S))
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

    #[test]
    fn first_check_and_limit_follow_the_schedule() {
        let mut check = HealthCheck {
            start_interval_ms: Some(700),
            ..HealthCheck::default()
        };
        assert_eq!(time_first_check(&check), 30_000);
        check.start_period_ms = Some(900_000);
        assert_eq!(time_first_check(&check), 700);
        check.start_interval_ms = None;
        assert_eq!(time_first_check(&check), 5000);

        let mut group = Group::default();
        group.services.push(super::super::build_service("db", &[]));
        group.services[0].health_check = Some(check);
        assert_eq!(choose_start_limit(&group), 600 + 900 + 3 * 60);
        group.start_timeout_s = Some(7);
        assert_eq!(choose_start_limit(&group), 7);
    }
}
