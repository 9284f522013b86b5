//! The one decision on the time at which a whole sandbox, snapshot, template or image goes.
//!
//! The leaders delete by [`Lifetimes::find_wait_ms`], and the preview of a rule shows its result.
//! See `docs/design/116-uses-and-pauses.md`.

use crate::agreed_time::AgreedTime;

/// The time that a person gets to stop a deletion, unless the rule's own time is shorter.
pub const PAUSE_MS: u64 = 15 * 60_000;

/// A thing had another lifetime before a recent change of the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlierLifetime {
    /// The time of that change; `None` until the clocks have agreed on a time.
    pub until_ms: Option<u64>,
    /// 0 stands for never.
    pub lifetime_ms: u64,
}

/// The times after its last use at which the present and the recent rules let one thing expire.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lifetimes {
    /// 0 stands for never.
    pub present_ms: u64,
    pub earlier: Vec<EarlierLifetime>,
}

impl Lifetimes {
    /// Returns the time until the deletion, or `None` if no rule deletes the thing. A thing whose
    /// last use has no time yet counts as used now.
    pub fn find_wait_ms(&self, used_ms: Option<u64>, time: &AgreedTime) -> Option<u64> {
        self.find_wait_with_slack_ms(used_ms, 0, time)
    }

    /// The same for a thing that may have been used for `slack_ms` after its stamp.
    pub(crate) fn find_wait_with_slack_ms(
        &self,
        used_ms: Option<u64>,
        slack_ms: u64,
        time: &AgreedTime,
    ) -> Option<u64> {
        let wait_for = |stamp: Option<u64>, age_ms| {
            stamp.map_or(age_ms, |stamp_ms| time.find_wait_ms(stamp_ms, age_ms))
        };
        let by_rule = |lifetime_ms: u64| {
            (lifetime_ms > 0).then(|| wait_for(used_ms, lifetime_ms.saturating_add(slack_ms)))
        };
        let pause_ms = self.present_ms.min(PAUSE_MS);
        let by_change = |earlier: &EarlierLifetime| {
            let left_ms = wait_for(earlier.until_ms, pause_ms);
            by_rule(earlier.lifetime_ms).map_or(left_ms, |ms| ms.min(left_ms))
        };
        let by_outage = pause_ms.saturating_sub(time.steady_ms);
        let waits = [by_rule(self.present_ms)?, by_outage].into_iter();
        waits.chain(self.earlier.iter().map(by_change)).max()
    }
}
