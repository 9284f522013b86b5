//! Keeps the sandbox still around a stop of the guest, and lets it go on afterwards.
//!
//! A freezer would interrupt system calls. So writers wait for a frozen disk instead, and threads of a
//! higher priority occupy all CPUs until the clock and the random numbers are right.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

use anyhow::{Result, ensure};
use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_settime};
use tidepool_runtime::vm::inside::renew_random_numbers;

use crate::system::{CGROUP, DISK, HOLD_PRIORITY, check, set_priority};

const FREEZE_DISK: u32 = 0xC004_5877;
const THAW_DISK: u32 = 0xC004_5878;
/// By the guest's clock, which stops with it. The daemon may die before it stops the guest.
const MAX_HOLD: Duration = Duration::from_secs(5);
const FREEZE_TIME: Duration = Duration::from_secs(20);
/// A clock that is less late is left alone.
const MAX_LAG: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct Standstill {
    /// The holding threads spin while it lives.
    hold: Option<Arc<()>>,
    frozen_disk: Option<File>,
    are_programs_frozen: bool,
}

impl Standstill {
    pub(crate) fn hold_cpus(&mut self) -> Result<()> {
        let (hold, (ready, all_ready)) = (Arc::new(()), mpsc::channel());
        for cpu in 0..rustix::thread::sched_getaffinity(None)?.count() {
            let (hold, ready) = (Arc::downgrade(&hold), ready.clone());
            thread::Builder::new().spawn(move || occupy_cpu(cpu as usize, &hold, ready))?;
        }
        drop(ready);
        let _ = all_ready.recv();
        self.hold = Some(hold);
        Ok(())
    }

    pub(crate) fn release_cpus(&mut self) {
        self.hold = None;
    }

    /// Its sync also makes the next write to each mapped file visible to the inspector.
    pub(crate) fn freeze_disk(&mut self) -> Result<()> {
        if self.frozen_disk.is_none() {
            let disk = File::open(DISK)?;
            // SAFETY: this request has no argument.
            check(unsafe { libc::ioctl(disk.as_raw_fd(), FREEZE_DISK as _, 0) })?;
            self.frozen_disk = Some(disk);
        }
        Ok(())
    }

    pub(crate) fn thaw_disk(&mut self) -> Result<()> {
        if let Some(disk) = self.frozen_disk.take() {
            // SAFETY: this request has no argument.
            check(unsafe { libc::ioctl(disk.as_raw_fd(), THAW_DISK as _, 0) })?;
        }
        Ok(())
    }

    pub(crate) fn set_programs_frozen(&mut self, frozen: bool) -> Result<()> {
        if std::mem::replace(&mut self.are_programs_frozen, frozen) != frozen {
            fs::write(
                format!("{CGROUP}/cgroup.freeze"),
                if frozen { "1" } else { "0" },
            )?;
        }
        let began = Instant::now();
        while frozen && !fs::read_to_string(format!("{CGROUP}/cgroup.events"))?.contains("frozen 1")
        {
            ensure!(began.elapsed() < FREEZE_TIME, "a process does not freeze");
            thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}

fn occupy_cpu(cpu: usize, hold: &Weak<()>, ready: mpsc::Sender<()>) -> io::Result<()> {
    let (mut only, began) = (CpuSet::new(), Instant::now());
    only.set(cpu);
    sched_setaffinity(None, &only)?;
    set_priority(HOLD_PRIORITY)?;
    drop(ready);
    while hold.strong_count() > 0 && began.elapsed() < MAX_HOLD {}
    Ok(())
}

/// Makes up for the time in which the guest was stopped. Only a restore sets the clock back.
pub(crate) fn set_clock(time: Duration, is_restored: bool) -> Result<()> {
    if is_restored || SystemTime::UNIX_EPOCH.elapsed()? + MAX_LAG < time {
        clock_settime(ClockId::Realtime, time.try_into()?)?;
    }
    Ok(())
}

pub(crate) fn reseed(seed: &[u8]) -> Result<()> {
    fs::write("/dev/urandom", seed)?;
    Ok(renew_random_numbers()?)
}
