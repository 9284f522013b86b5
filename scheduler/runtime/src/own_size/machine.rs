//! Reads the facts of the host that go into the files of a size.

use super::texts::{CpuMask, MASK_WORDS};
use super::{CPU_DIR, CPUINFO, MEMINFO};
use crate::processes::find_field;
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::Path;

const NS_PER_S: i64 = 1_000_000_000;

/// The host's counts of CPUs, each as the highest number plus one.
#[derive(Clone, Copy)]
pub(super) struct HostCpus {
    /// The limit of the kernel.
    pub(super) most: usize,
    pub(super) possible: usize,
    pub(super) present: usize,
}

impl HostCpus {
    pub(super) fn read() -> io::Result<Self> {
        let count = |name| {
            let list = fs::read_to_string(Path::new(CPU_DIR).join(name));
            list.map(|list| count_listed(&list))
        };
        Ok(Self {
            most: count("kernel_max")?,
            possible: count("possible")?,
            present: count("present")?,
        })
    }
}

/// Returns the highest number plus one of a list such as `0-3,8`.
pub(super) fn count_listed(list: &str) -> usize {
    let last = list.trim().rsplit([',', '-']).next();
    (last.and_then(|last| last.parse::<usize>().ok())).map_or(0, |last| last + 1)
}

/// Reads the lines of the first CPU in `/proc/cpuinfo`. The whole file is slow on a large host.
pub(super) fn read_first_cpu() -> io::Result<Vec<String>> {
    let lines = BufReader::new(File::open(CPUINFO)?).lines();
    (lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty))).collect()
}

/// Returns the bytes of the host's memory, and of one of its huge pages.
pub(super) fn read_memory_sizes() -> io::Result<(u64, u64)> {
    let text = fs::read_to_string(MEMINFO)?;
    let read = |name| {
        let kib = find_field(&text, name)?.split_whitespace().next()?;
        Some(kib.parse::<u64>().ok()? << 10)
    };
    let total = read("MemTotal:").ok_or(io::ErrorKind::InvalidData)?;
    Ok((total, read("Hugepagesize:").unwrap_or(0)))
}

/// Reads the real CPUs of a sandbox, which are those of its init. Before that, the daemon's count.
pub(super) fn read_allowed_cpus(init_pid: Option<i32>) -> io::Result<CpuMask> {
    let (pid, mut mask) = (init_pid.unwrap_or(0), [0; MASK_WORDS]);
    // SAFETY: the size is that of the buffer.
    match unsafe { libc::sched_getaffinity(pid, size_of_val(&mask), mask.as_mut_ptr().cast()) } {
        0 => Ok(mask),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The time of a sandbox's boot, which differs from the host's after a restore.
pub(super) struct BootClock {
    pub(super) uptime_us: u64,
    /// Since the Unix epoch.
    pub(super) boot_time_s: i64,
}

/// Reads the clock in the time namespace of init.
pub(super) fn read_boot_clock(init_pid: Option<i32>) -> BootClock {
    let read_ns = |clock| {
        let now = clock_gettime(clock);
        now.tv_sec * NS_PER_S + now.tv_nsec
    };
    let offset_ns = init_pid.map_or(0, |pid| {
        read_offset_ns(&pid.to_string()).unwrap_or(0) - read_offset_ns("self").unwrap_or(0)
    });
    // Programs add this to the start of a process and compare the sums, so it must not jitter. A
    // delay between the two readings only makes it later.
    let measure_boot = || {
        let uptime_ns = read_ns(ClockId::Boottime);
        read_ns(ClockId::Realtime) - uptime_ns
    };
    let boot_ns = measure_boot().min(measure_boot()).min(measure_boot());
    BootClock {
        uptime_us: (read_ns(ClockId::Boottime) + offset_ns).max(0) as u64 / 1000,
        boot_time_s: (boot_ns - offset_ns).div_euclid(NS_PER_S),
    }
}

/// Returns `None` if the kernel has no time namespaces.
fn read_offset_ns(pid: &str) -> Option<i64> {
    let offsets = fs::read_to_string(format!("/proc/{pid}/timens_offsets")).ok()?;
    let mut parts = find_field(&offsets, "boottime")?.split_whitespace();
    let mut next = || parts.next()?.parse::<i64>().ok();
    next()?.checked_mul(NS_PER_S)?.checked_add(next()?)
}
