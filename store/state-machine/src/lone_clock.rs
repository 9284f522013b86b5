//! The time of a node that has no other node to ask: its monotonic clock checks its wall clock.
//!
//! After a jump, the time goes on by the monotonic clock. If the wall clock does not come back, the
//! node follows it, and notes a [`Skip`]. `agreed_time` calls this.

use serde::{Deserialize, Serialize};

/// A smaller step of a clock is no jump.
pub(crate) const JUMP_MS: u64 = 3000;
/// No stamp lies further in the future. The stamp of a use holds the end of that use.
pub(crate) const STAMP_LEAD_MS: u64 = 5000;
/// The time after which a node accepts a wall clock that has jumped.
const DOUBT_MS: u64 = 15 * 60_000;
/// Beyond this number, the two oldest skips become one.
const MAX_SKIPS: usize = 32;

/// A jump forwards. The stamps from before the jump count as later by its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skip {
    pub before_ms: u64,
    pub length_ms: u64,
}

/// A wall clock that has left the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Doubt {
    /// The uptime at which the node accepts that wall clock.
    until_ms: u64,
    /// The time of the machine's start by that wall clock.
    boot_ms: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoneClock {
    /// The time of the machine's start, to which the uptime is added.
    boot_ms: Option<i64>,
    doubt: Option<Doubt>,
    /// The highest time at which the node has left a clock. No earlier stamp is later.
    peak_ms: u64,
    skips: Vec<Skip>,
}

impl LoneClock {
    /// Takes both clocks. Returns whether the wall clock, or this time, has jumped since the last call.
    pub(crate) fn observe(&mut self, uptime_ms: u64, wall_ms: u64) -> bool {
        let seen_ms = wall_ms.wrapping_sub(uptime_ms).cast_signed();
        let trusted_ms = *self.boot_ms.get_or_insert(seen_ms);
        let last_ms = self.doubt.map_or(trusted_ms, |doubt| doubt.boot_ms);
        let has_jumped = seen_ms.abs_diff(last_ms) > JUMP_MS;
        if seen_ms.abs_diff(trusted_ms) <= JUMP_MS {
            self.doubt = None;
        } else if has_jumped {
            self.doubt = Some(Doubt {
                until_ms: uptime_ms.saturating_add(DOUBT_MS),
                boot_ms: seen_ms,
            });
        } else if self.doubt.is_some_and(|doubt| doubt.until_ms <= uptime_ms) {
            self.accept_jump(uptime_ms);
            self.boot_ms = Some(seen_ms);
            return true;
        }
        has_jumped
    }

    pub(crate) fn read_ms(&self, uptime_ms: u64) -> u64 {
        uptime_ms.saturating_add_signed(self.boot_ms.unwrap_or(0))
    }

    pub(crate) fn list_skips(&self) -> &[Skip] {
        &self.skips
    }

    /// Stops following the monotonic clock, which means nothing after a reboot or in a cluster.
    pub fn stop(&mut self) {
        if let Some(doubt) = self.doubt {
            self.accept_jump(doubt.until_ms);
        }
        self.boot_ms = None;
    }

    /// No stamp was made after this uptime.
    fn accept_jump(&mut self, uptime_ms: u64) {
        let jump_ms = (self.doubt.take().zip(self.boot_ms))
            .map_or(0, |(doubt, trusted_ms)| doubt.boot_ms - trusted_ms);
        self.peak_ms = self.peak_ms.max(self.read_ms(uptime_ms) + STAMP_LEAD_MS);
        if jump_ms > 0 {
            self.skips.push(Skip {
                before_ms: self.peak_ms + 1,
                length_ms: jump_ms.unsigned_abs(),
            });
        }
        if self.skips.len() > MAX_SKIPS {
            let oldest = self.skips.remove(0);
            self.skips[0].length_ms = self.skips[0].length_ms.saturating_add(oldest.length_ms);
        }
    }
}
