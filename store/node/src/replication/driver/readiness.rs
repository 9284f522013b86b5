//! Decides whether a node counts as ready, for `tidepool status` and `/readyz`.

use std::time::{Duration, Instant};

/// The longest election timeout. A group without a leader for longer is in trouble.
const GRACE: Duration = Duration::from_secs(2);

/// A handover leaves a healthy group without a leader for a moment, and so does a new replica.
/// Requests wait that out, so it does not end a node's readiness.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// Each replica had a leader at the last look.
    was_led: bool,
    /// The start of the grace: the look after the last one at which each had a leader.
    grace_since: Option<Instant>,
}

impl Readiness {
    /// Returns whether the node is ready. `is_led` says that each replica knows a leader.
    pub(super) fn observe(&mut self, is_led: bool, now: Instant) -> bool {
        if std::mem::replace(&mut self.was_led, is_led) {
            self.grace_since = Some(now);
        }
        let is_brief = |since: Instant| now.duration_since(since) < GRACE;
        is_led || self.grace_since.is_some_and(is_brief)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handover_keeps_a_node_ready_but_a_start_or_a_lost_majority_does_not() {
        let (mut readiness, start) = (Readiness::default(), Instant::now());
        for (ms, is_led, is_ready) in [
            (0, false, false),
            (100, true, true),
            // The driver was held up by its disk, and then sees a handover.
            (5_000, false, true),
            (5_100, true, true),
            (6_000, false, true),
            (7_900, false, true),
            (8_000, false, false),
            (9_000, true, true),
        ] {
            let now = start + Duration::from_millis(ms);
            assert_eq!(readiness.observe(is_led, now), is_ready, "at {ms} ms");
        }
    }
}
