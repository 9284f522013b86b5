//! The pace of failovers in one domain. Restores load hosts, network and store, and so delay the
//! renewals of healthy hosts. See `docs/design/87-placement.md`.

use std::time::Duration;

use crate::host_choice::Candidate;

/// The restores that may be under way at the start of a recovery, on all hosts together.
pub(crate) const FIRST_WINDOW: u32 = 16;
const MIN_WINDOW: u32 = 4;
/// The window changes once in this time, in which each host reports.
const STEP: Duration = Duration::from_millis(500);
/// A recovery has ended once no sandbox has had to wait, and no host was silent, for this long.
const CALM_TIME: Duration = Duration::from_secs(3);

/// A recovery in which sandboxes wait for their restore.
#[derive(Debug)]
pub(crate) struct Pace {
    pub(crate) began: Duration,
    /// The last time at which a sandbox had to wait, or a host was silent.
    last_trouble: Duration,
    /// The most restores that may be under way.
    window: u32,
    last_step: Duration,
}

/// Returns the restores that a calm host is given at a time. A third of them wait there, and keep
/// it from idling until the next assignment.
fn count_calm_slots(candidate: &Candidate<'_>) -> u32 {
    candidate.load.count_start_slots() * 3 / 2
}

/// Returns whether a host may be given another restore.
pub(crate) fn has_free_slot(candidate: &Candidate<'_>) -> bool {
    let slots = match (candidate.load.is_late, candidate.load.is_busy) {
        (true, _) => 1,
        (false, true) => count_calm_slots(candidate) / 2,
        (false, false) => count_calm_slots(candidate),
    };
    candidate.load.starts < slots
}

pub(crate) fn count_starts(candidates: &[Candidate<'_>]) -> u32 {
    (candidates.iter()).fold(0, |sum, c| sum.saturating_add(c.load.starts))
}

impl Pace {
    pub(crate) fn begin(now: Duration) -> Self {
        Self {
            began: now,
            last_trouble: now,
            window: FIRST_WINDOW,
            last_step: now,
        }
    }

    pub(crate) fn prolong(&mut self, now: Duration) {
        self.last_trouble = now;
    }

    pub(crate) fn has_ended(&self, now: Duration) -> bool {
        now > self.last_trouble + CALM_TIME
    }

    /// Narrows the window if many hosts are late or silent, and widens it otherwise. Returns it.
    pub(crate) fn adjust_window(&mut self, candidates: &[Candidate<'_>], now: Duration) -> u32 {
        if now < self.last_step + STEP {
            return self.window;
        }
        self.last_step = now;
        let count = |is: fn(&&Candidate<'_>) -> bool| candidates.iter().filter(is).count();
        let (late, busy) = (
            count(|c| c.load.is_late || !c.is_ready),
            count(|c| c.load.is_busy),
        );
        self.window = if late * 4 > candidates.len() {
            self.window / 2
        } else if busy * 2 > candidates.len() {
            self.window + self.window / 4
        } else {
            self.window * 2
        };
        // A wider window than the hosts can fill would take too long to narrow.
        let widest = FIRST_WINDOW.max(candidates.iter().map(count_calm_slots).sum());
        self.window = self.window.clamp(MIN_WINDOW, widest);
        self.window
    }
}
