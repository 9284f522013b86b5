//! Reads the interrupted wait of one thread, through the programs of `bpf/waits.h`. The runtime
//! lets such waits go on: see `docs/design/39-interrupted-calls.md`.

use std::io::Read;
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use aya::maps::{HashMap, MapData};
use aya::programs::ProgramFd;
use aya::util::KernelVersion;

use super::bpf_syscall::{link_iterator_to_task, run_iterator};
use super::programs::Hook;

pub(super) const WAIT_HOOKS: [Hook; 3] = [
    Hook::new("tp_fine_timer", "hrtimer_cancel"),
    Hook::new("tp_coarse_timer", "timer_cancel"),
    Hook::new("tp_wait_over", "signal_deliver"),
];
pub(super) const WAIT_ITERATOR: &str = "iter_wait";

/// The kernel's knowledge of a thread's system call.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThreadWait {
    /// Its id in the root pid namespace.
    pub tid: u32,
    pub is_running: bool,
    pub is_64_bit: bool,
    /// Negative outside a call.
    pub number: i64,
    pub result: i64,
    pub third_argument: u64,
    /// The host's monotonic clock at this reading.
    pub monotonic: Duration,
    pub boottime: Duration,
    /// The arguments that the kernel keeps for `restart_syscall`. They outlast their call.
    pub restart_block: [u64; 4],
    /// The end of the interrupted wait on the host's monotonic clock, if it had a timer.
    pub timer_end: Option<Duration>,
}

/// Reads the waits of threads. It knows timers only while the inspector has a sandbox.
pub struct WaitReader {
    pub(super) iterator: ProgramFd,
    pub(super) timers: Mutex<HashMap<MapData, u32, [u64; 4]>>,
}

impl WaitReader {
    /// Reads a thread, unless it has ended.
    #[must_use]
    pub fn read(&self, tid: u32) -> Option<ThreadWait> {
        let link = link_iterator_to_task(self.iterator.as_fd(), tid).ok()?;
        let (mut output, mut bytes) = (run_iterator(link.as_fd()).ok()?, [[0; 8]; 16]);
        output.read_exact(bytes.as_flattened_mut()).ok()?;
        let words = bytes.map(u64::from_ne_bytes);
        let [.., timer_ip, _, end_ns, ticks] = words;
        let end_ns = end_ns.saturating_add(ticks.saturating_mul(read_tick_ns()));
        Some(ThreadWait {
            tid: u32::try_from(words[0]).ok()?,
            is_running: words[1] != 0,
            is_64_bit: words[2] != 0,
            number: words[3].cast_signed(),
            result: words[4].cast_signed(),
            third_argument: words[5],
            monotonic: Duration::from_nanos(words[6]),
            boottime: Duration::from_nanos(words[7]),
            restart_block: [words[8], words[9], words[10], words[11]],
            timer_end: (timer_ip != 0).then(|| Duration::from_nanos(end_ns)),
        })
    }

    /// Reads a thread and forgets its timer, which must not pass for that of a later call.
    #[must_use]
    pub fn take(&self, tid: u32) -> Option<ThreadWait> {
        let wait = self.read(tid)?;
        let mut timers = self.timers.lock().unwrap_or_else(PoisonError::into_inner);
        // Most threads have none.
        let _ = timers.remove(&wait.tid);
        Some(wait)
    }
}

fn read_tick_ns() -> u64 {
    let mut tick = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `tick` is a valid place for the result.
    unsafe { libc::clock_getres(libc::CLOCK_MONOTONIC_COARSE, &raw mut tick) };
    tick.tv_nsec.cast_unsigned()
}

/// Returns `TIF_SIGPENDING` of x86-64 as a mask. It is a macro, so the kernel's types lack it.
pub(super) fn find_signal_mask() -> u64 {
    let is_generic = KernelVersion::current().is_ok_and(|v| v >= KernelVersion::new(6, 18, 0));
    if is_generic { 1 << 1 } else { 1 << 2 }
}
