//! Measures the time for which the sandbox was frozen, so that no time limit counts it. `server`
//! reads the meter after each wait. See `docs/design/105-incidents.md`.
//!
//! The kernel stops the time-out of `ppoll` during a freeze, and the clock goes on. So a freeze is
//! the time that init has neither slept nor waited for a CPU.

use crate::sys::{self, Switches};
use std::time::{Duration, Instant};

/// A shorter stall is no freeze.
const SHORTEST: Duration = Duration::from_millis(5);
/// A freeze of this length is more than a checkpoint needs, and its command's result tells of it.
pub(crate) const LONG: Duration = Duration::from_secs(1);

/// The state at the end of init's last wait.
pub(crate) struct FreezeMeter {
    at: Instant,
    switches: Switches,
}

impl FreezeMeter {
    pub(crate) fn start() -> Self {
        Self {
            at: Instant::now(),
            switches: sys::count_switches(),
        }
    }

    /// Returns the frozen time since the last reading. Init has slept for `slept` since then.
    pub(crate) fn read(&mut self, slept: Duration) -> Duration {
        let before = std::mem::replace(self, Self::start());
        let stall = (self.at - before.at).saturating_sub(slept);
        if is_freeze(stall, self.switches.since(before.switches)) {
            stall
        } else {
            Duration::ZERO
        }
    }
}

/// Init gives up its CPU once for its wait, and once more for a freeze. A lack of CPU time
/// takes the CPU away instead, and that time counts for a command too.
fn is_freeze(stall: Duration, switches: Switches) -> bool {
    if stall >= LONG {
        switches.voluntary >= 2 || switches.forced == 0
    } else {
        stall >= SHORTEST && switches.voluntary >= 2 && switches.major_faults == 0
    }
}

/// The longest freeze of the sandbox that the host has not noted yet.
#[derive(Default)]
pub(crate) struct LongestFreeze {
    earlier: Duration,
    /// It may turn out to be a user's pause.
    newest: Duration,
}

impl LongestFreeze {
    pub(crate) fn add(&mut self, freeze: Duration) {
        (self.earlier, self.newest) = (self.read(), freeze);
    }

    pub(crate) fn remove(&mut self, pause: Duration) {
        self.newest = self.newest.saturating_sub(pause);
    }

    pub(crate) fn read(&self) -> Duration {
        self.earlier.max(self.newest)
    }
}

/// The freezes during one job.
#[derive(Default)]
pub(crate) struct FrozenTime {
    all: Duration,
    long: Duration,
    /// The time from which the host has taken none of the job's waiting output.
    held_since: Option<Instant>,
    longest_hold: Duration,
}

impl FrozenTime {
    pub(crate) fn add(&mut self, freeze: Duration) {
        self.all += freeze;
        if freeze >= LONG {
            self.long += freeze;
        }
    }

    /// Takes a user's pause out again. Returns the part of it that was added before.
    pub(crate) fn remove(&mut self, pause: Duration) -> Duration {
        let added = pause.min(self.all);
        self.all -= added;
        // The host measures the pause a little differently.
        let rest = self.long.saturating_sub(pause);
        self.long = if rest >= LONG { rest } else { Duration::ZERO };
        added
    }

    /// Notes whether the job's output waits for the host. That time still counts for its limit, or
    /// a reader that never reads would keep the job alive for ever.
    pub(crate) fn note_hold(&mut self, is_held: bool, now: Instant) {
        let since = self.held_since.unwrap_or(now);
        self.longest_hold = self.longest_hold.max(now - since);
        self.held_since = is_held.then_some(since);
    }

    pub(crate) fn read_longest_hold(&self) -> Duration {
        self.longest_hold
    }

    /// Returns the sum of the long freezes. A long hold counts too if the job has timed out.
    pub(crate) fn sum_up(&self, has_timed_out: bool) -> Duration {
        match has_timed_out && self.longest_hold >= LONG {
            true => self.long.max(self.longest_hold),
            false => self.long,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_for_lack_of_cpu_or_for_a_page_is_no_freeze() {
        let judge = |ms, voluntary, forced, major_faults| {
            let switches = Switches {
                voluntary,
                forced,
                major_faults,
            };
            is_freeze(Duration::from_millis(ms), switches)
        };
        assert!(judge(50, 2, 0, 0) && judge(5000, 2, 3, 1) && judge(5000, 0, 0, 0));
        assert!(!judge(1, 2, 0, 0) && !judge(50, 1, 0, 0) && !judge(50, 2, 0, 1));
        assert!(!judge(5000, 1, 4, 0));
    }

    #[test]
    fn freezes_do_not_add_up_and_a_pause_hides_no_earlier_freeze() {
        let (mut longest, seconds) = (LongestFreeze::default(), Duration::from_secs);
        for freeze in [3, 6, 4, 60] {
            longest.add(seconds(freeze));
        }
        longest.remove(seconds(61));
        assert_eq!(longest.read(), seconds(6));
    }

    #[test]
    fn pause_takes_back_no_more_than_was_added() {
        let mut frozen = FrozenTime::default();
        frozen.add(Duration::from_millis(100));
        frozen.add(Duration::from_millis(3000));
        assert_eq!(frozen.sum_up(false), Duration::from_millis(3000));
        let pause = Duration::from_millis(2990);
        assert_eq!(
            (frozen.remove(pause), frozen.sum_up(false)),
            (pause, Duration::ZERO)
        );
        assert_eq!(frozen.remove(pause), Duration::from_millis(110));
    }

    #[test]
    fn only_one_long_hold_of_the_output_explains_a_time_out() {
        let (mut frozen, start) = (FrozenTime::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        for (is_held, ms) in [(true, 0), (false, 900), (true, 900), (true, 1800)] {
            frozen.note_hold(is_held, at(ms));
        }
        assert_eq!(frozen.sum_up(true), Duration::ZERO);
        frozen.note_hold(false, at(1900));
        assert_eq!(
            (frozen.sum_up(true), frozen.sum_up(false)),
            (LONG, Duration::ZERO)
        );
    }
}
