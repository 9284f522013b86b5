//! The daemon's wall clock. The tests of `scheduler/host` pause it and move it on, each in a
//! process of its own.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// Zero while the clock runs.
static PAUSED_MS: AtomicU64 = AtomicU64::new(0);

pub fn now_ms() -> u64 {
    match PAUSED_MS.load(SeqCst) {
        0 => tidepool_basics::clock::now_ms(),
        paused => paused,
    }
}

/// Pauses the clock this much later.
pub fn pause_after(time: Duration) {
    PAUSED_MS.store(now_ms() + time.as_millis() as u64, SeqCst);
}
