//! Finds the time at which a stopped thread runs by itself. In doubt, that time is now. See
//! `docs/design/119-lost-time.md`.

use super::call::{Call, Progress};
use super::thread::StoppedThread;
use crate::processes::{has_ended, read_lossy};
use std::time::Duration;

/// Returns the time until a thread runs, if no other thread wakes it.
pub(super) fn measure_sleep(thread: &StoppedThread) -> Duration {
    let blocked = Call::find(&thread.registers);
    let blocked = blocked.filter(|(_, progress)| !matches!(progress, Progress::Counted(_)));
    let Some(((call, _), wait)) = blocked.zip(thread.wait) else {
        return Duration::ZERO;
    };
    // A child that ends during the freeze leaves no running thread behind.
    let awaits_child = matches!(call.number, libc::SYS_wait4 | libc::SYS_waitid);
    if thread.process.has_signal_of_child || (awaits_child && has_ended_child(thread.tid)) {
        return Duration::ZERO;
    }
    let saved = thread.describe_call();
    let by_timer = wait.timer_end.map(|end| end.saturating_sub(wait.monotonic));
    let by_call = || Some(saved?.deadline?.saturating_sub(thread.process.read_clock()));
    let number = saved.map_or(call.number, |own| own.number);
    let always_ends = matches!(number, libc::SYS_nanosleep | libc::SYS_clock_nanosleep);
    match by_timer.or_else(by_call) {
        Some(rest) => rest,
        None if always_ends => Duration::ZERO,
        None => Duration::MAX,
    }
}

fn has_ended_child(tid: i32) -> bool {
    let children = read_lossy(format!("/proc/{tid}/task/{tid}/children")).unwrap_or_default();
    let mut pids = children.split(' ').filter_map(|pid| pid.parse().ok());
    pids.any(has_ended)
}
