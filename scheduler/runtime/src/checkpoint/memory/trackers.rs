//! Gets trackers for frozen processes. Only a process itself can make a userfaultfd of its memory.

use super::kernel::{TRACKER_FLAGS, Tracker};
use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::duplicate_from;
use crate::checkpoint::frozen::sockets::run_on_own_thread;
use crate::checkpoint::repairs::survey::with_stopped_threads;
use std::fs;
use std::io;

/// A file in the bundle that exists while a process has the registers and code of a call of the
/// host, or while the host holds the bytes of a terminal. If a daemon leaves it behind, the
/// sandbox cannot go on.
pub(crate) const CALL_NOTE: &str = "call-in-progress";

/// Returns a tracker for each of these host pids, or none where the process cannot make one.
pub(super) fn create_trackers(
    target: &CriuTarget,
    pids: &[i32],
) -> io::Result<Vec<Option<Tracker>>> {
    // Only the end of their tracer releases threads that were killed.
    run_on_own_thread(|| {
        let mut trackers = Vec::new();
        with_stopped_threads(target, |stopped| {
            let note = target.bundle.join(CALL_NOTE);
            fs::File::create(&note)?;
            let created = pids.iter().try_for_each(|pid| {
                trackers.push(create_tracker(stopped, *pid)?);
                Ok(())
            });
            fs::remove_file(note).and(created)
        })?;
        Ok(trackers)
    })
}

fn create_tracker(stopped: &StoppedThreads, pid: i32) -> io::Result<Option<Tracker>> {
    let taken = match stopped.call(pid, libc::SYS_userfaultfd, &[TRACKER_FLAGS.into()]) {
        Ok(fd) => {
            let taken = duplicate_from(pid, fd as i32);
            stopped.call(pid, libc::SYS_close, &[fd])?;
            taken
        }
        Err(e) => Err(e),
    };
    let tracker = taken.and_then(Tracker::new);
    let report = |error: &_| tracing::debug!(pid, %error, "cannot track the writes of a process");
    Ok(tracker.inspect_err(report).ok())
}
