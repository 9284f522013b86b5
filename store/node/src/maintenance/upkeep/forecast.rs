//! Estimates when a disk is full, from the size of the store over time. `disk` feeds it.
//!
//! Collections make the size rise and fall, and an import makes it jump. So each *trend* follows
//! the lowest size in consecutive periods, and counts only if that has risen in every one of them.

use std::collections::VecDeque;
use std::time::Duration;

/// The lengths of the periods of each trend, in seconds.
const PERIODS_S: [u64; 5] = [1, 5, 30, 600, 6 * 3600];
/// The number of periods of a trend.
const PERIODS: usize = 5;
/// A trend tells no more than this many times its own length ahead.
const REACH: u64 = 100;

struct Trend {
    period_s: u64,
    /// The number and the lowest size of the latest periods. The last one has not ended.
    lows: VecDeque<(u64, u64)>,
}

impl Trend {
    fn add_sample(&mut self, at: Duration, stored_bytes: u64) {
        let period = at.as_secs() / self.period_s;
        match self.lows.back_mut() {
            Some((last, low)) if *last == period => *low = stored_bytes.min(*low),
            _ => self.lows.push_back((period, stored_bytes)),
        }
        if self.lows.len() > PERIODS + 1 {
            self.lows.pop_front();
        }
    }

    fn estimate_seconds_left(&self, room_bytes: u64) -> Option<u64> {
        let ended: Vec<(u64, u64)> = self.lows.iter().copied().take(PERIODS).collect();
        if self.lows.len() <= PERIODS || !ended.is_sorted_by(|a, b| a.1 < b.1) {
            return None;
        }
        let (first, last) = (ended[0], ended[PERIODS - 1]);
        let span_s = (last.0 - first.0) * self.period_s;
        let left_s = u128::from(room_bytes) * u128::from(span_s) / u128::from(last.1 - first.1);
        u64::try_from(left_s).ok().filter(|s| *s <= span_s * REACH)
    }
}

pub(super) struct Forecast([Trend; PERIODS_S.len()]);

impl Forecast {
    pub(super) fn new() -> Self {
        Self(PERIODS_S.map(|period_s| Trend {
            period_s,
            lows: VecDeque::new(),
        }))
    }

    /// Adds the size of the store at a time that never goes back.
    pub(super) fn add_sample(&mut self, at: Duration, stored_bytes: u64) {
        for trend in &mut self.0 {
            trend.add_sample(at, stored_bytes);
        }
    }

    /// Returns the time until the store has grown by `room_bytes`, if it grows steadily.
    pub(super) fn estimate_seconds_left(&self, room_bytes: u64) -> Option<u64> {
        let trends = self.0.iter();
        trends
            .filter_map(|t| t.estimate_seconds_left(room_bytes))
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(seconds: u64, room_bytes: u64, size_at: impl Fn(u64) -> u64) -> Option<u64> {
        let mut forecast = Forecast::new();
        for at in 0..seconds {
            forecast.add_sample(Duration::from_secs(at), size_at(at));
        }
        forecast.estimate_seconds_left(room_bytes)
    }

    #[test]
    fn steady_growth_gives_the_time_left_also_between_collections() {
        assert_eq!(estimate(10, 1000, |at| at * 10), Some(100));
        // Garbage of 500 bytes a second is collected every 20 s.
        let size = |at| at * 10 + at % 20 * 500;
        assert_eq!(estimate(3603, 1_000_000, size), Some(100_000));
    }

    #[test]
    fn one_jump_or_growth_that_collections_take_back_gives_no_forecast() {
        assert_eq!(estimate(100, 1000, |at| (at / 97) << 30), None);
        assert_eq!(estimate(3603, 1 << 20, |at| at % 20 * 500), None);
    }

    #[test]
    fn short_trend_tells_nothing_about_the_far_future() {
        assert_eq!(estimate(10, 1_000_000, |at| at * 10), None);
    }
}
