//! Notices a series of equal requests, for which the host makes instances ahead. Spare containers
//! and ready instances both ask this.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Equal requests within this time are a series, whose instances wait for as long.
pub(crate) const SERIES_TIME: Duration = Duration::from_secs(20);
/// The most instances that wait for one series of forks, and the most spare containers.
pub(crate) const MAX_AHEAD: usize = 4;
const MAX_KINDS: usize = 256;
/// No caller asks for a longer series.
const MAX_COUNT: usize = 3;

/// The kinds of recent requests, oldest first, each with the times of its last requests.
pub(crate) struct RecentRequests<K>(VecDeque<(K, Vec<Instant>)>);

impl<K> Default for RecentRequests<K> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: PartialEq> RecentRequests<K> {
    /// Notes a request. Counts it and the equal requests that came at most `within` before.
    pub(crate) fn add(&mut self, kind: K, now: Instant, within: Duration) -> usize {
        let position = self.0.iter().position(|(known, _)| *known == kind);
        let earlier = position.and_then(|position| self.0.remove(position));
        let mut times = earlier.map_or_else(Vec::new, |(_, times)| times);
        times.insert(0, now);
        times.retain(|at| now - *at <= within);
        times.truncate(MAX_COUNT);
        let count = times.len();
        if self.0.len() == MAX_KINDS {
            self.0.pop_front();
        }
        self.0.push_back((kind, times));
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_requests_in_time_count() {
        let mut recent = RecentRequests::default();
        let now = Instant::now();
        let mut add = |kind, step: u32| recent.add(kind, now + step * SERIES_TIME, SERIES_TIME);
        assert_eq!(
            [add(0, 0), add(1, 0), add(0, 1), add(0, 2), add(0, 2)],
            [1, 1, 2, 2, 3]
        );
        assert_eq!(add(1, 2), 1);
        assert!((2..1000).all(|kind| add(kind, 2) == 1));
        assert_eq!(recent.0.len(), MAX_KINDS);
    }
}
