//! Waits for an event by looking again and again.

use std::time::{Duration, Instant};

/// How long a test waits for something to happen.
const WAIT_TIME: Duration = Duration::from_secs(180);
/// The bounds of the pause between two looks.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(400);

/// Waits until `done` returns true, and panics after some minutes.
#[track_caller]
pub fn wait_until(what: &str, done: impl FnMut() -> bool) {
    let has_happened = has_happened_within(WAIT_TIME, done);
    assert!(has_happened, "it never happened: {what}");
}

/// Like [`wait_until`], for a caller that must not panic, or that has more to say about a failure.
pub fn has_happened_within(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let since = Instant::now();
    loop {
        let look = Instant::now();
        if done() {
            return true;
        }
        if since.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(choose_pause(since, look));
    }
}

/// Like [`wait_until`], and lets other tasks run meanwhile.
pub async fn wait_until_async(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let since = Instant::now();
    loop {
        let look = Instant::now();
        if done().await {
            return;
        }
        assert!(since.elapsed() < WAIT_TIME, "it never happened: {what}");
        tokio::time::sleep(choose_pause(since, look)).await;
    }
}

/// In a long wait, costly looks would take the CPU from the awaited work.
fn choose_pause(first_look: Instant, last_look: Instant) -> Duration {
    let pause = (last_look.elapsed() * 8).min(first_look.elapsed() / 8);
    pause.clamp(MIN_PAUSE, MAX_PAUSE)
}
