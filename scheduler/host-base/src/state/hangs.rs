//! Notices the times in which this daemon itself has stood still. A request may have waited for all
//! of such a time, and neither its client nor another host may know. See
//! `docs/design/119-lost-time.md`.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time between two signs of life.
pub const PULSE: Duration = Duration::from_millis(250);
/// A longer time without a sign of life is a hang.
const SHORTEST_HANG: Duration = Duration::from_secs(1);
/// The requests that have waited through a hang begin within this time of its end.
const BACKLOG_TIME: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Hangs(Mutex<Signs>);

#[derive(Default)]
struct Signs {
    newest: Option<Instant>,
    /// The start and the end of the last hang.
    hang: Option<(Instant, Instant)>,
}

impl Hangs {
    pub fn note_life(&self, now: Instant) {
        let signs = &mut *self.0.lock();
        let before = signs.newest.replace(now).unwrap_or(now);
        if now.saturating_duration_since(before) > SHORTEST_HANG {
            signs.hang = Some((before + PULSE, now));
        }
    }

    /// Returns the last hang. A request can be the first sign of life after a hang.
    fn find_last(&self, now: Instant) -> Option<(Instant, Instant)> {
        let has_pulse = self.0.lock().newest.is_some();
        if has_pulse {
            self.note_life(now);
        }
        self.0.lock().hang
    }

    /// Returns for how long a request that begins now may have waited to be read.
    pub fn measure_backlog(&self, now: Instant) -> Duration {
        let recent = self
            .find_last(now)
            .filter(|(_, end)| now <= *end + BACKLOG_TIME);
        recent.map_or(Duration::ZERO, |(start, end)| end - start)
    }

    /// Returns the part of the last hang that lies after `since`.
    pub fn measure_since(&self, since: Instant, now: Instant) -> Duration {
        let measure = |(start, end): (Instant, Instant)| end - start.max(since).min(end);
        self.find_last(now).map_or(Duration::ZERO, measure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hang_counts_for_the_requests_that_it_has_met() {
        let (hangs, start) = (Hangs::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(hangs.measure_backlog(at(9)), Duration::ZERO, "no pulse yet");
        hangs.note_life(at(10));
        assert_eq!(hangs.measure_backlog(at(11)), Duration::ZERO);
        assert_eq!(hangs.measure_backlog(at(20)), at(20) - at(11) - PULSE);
        assert_eq!(hangs.measure_backlog(at(21)), Duration::ZERO);
        assert_eq!(hangs.measure_since(at(15), at(21)), at(20) - at(15));
        assert_eq!(hangs.measure_since(at(21), at(22)), Duration::ZERO);
    }
}
