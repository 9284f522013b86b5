//! Server processes that always end with this program, and their costs as counted by the kernel.
//! `cluster.rs`, `etcd.rs` and `quic.rs` start their servers with it.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::{Context, Result};
use rustix::process::{Signal, set_parent_process_death_signal};

/// Clock ticks per second in `/proc`, equal on all supported architectures.
pub(crate) const TICKS_PER_SECOND: f64 = 100.0;

/// A child process. Dropping it kills the process.
pub(crate) struct Process(Child);

impl Process {
    /// Starts a process. Call it on the main thread: the process ends with the thread that started
    /// it.
    pub(crate) fn start(command: &mut Command) -> Result<Self> {
        // SAFETY: prctl is safe between fork and exec and touches nothing of this process.
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        let child = command
            .spawn()
            .with_context(|| format!("starting {}", command.get_program().display()))?;
        Ok(Self(child))
    }

    pub(crate) fn child(&mut self) -> &mut Child {
        &mut self.0
    }

    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    fn read_cost(&self) -> Result<Cost> {
        let dir = format!("/proc/{}", self.0.id());
        let dir = Path::new(&dir);
        let stat = fs::read_to_string(dir.join("stat"))?;
        // The name in parentheses may contain spaces.
        let fields: Vec<&str> = stat
            .rsplit_once(')')
            .map_or("", |(_, rest)| rest)
            .split_whitespace()
            .collect();
        let ticks = |i: usize| fields.get(i).and_then(|f| f.parse::<u64>().ok());
        // `utime` and `stime`, counted from the field after the name.
        let (user, system) = ticks(11).zip(ticks(12)).context("no times in stat")?;
        let io = fs::read_to_string(dir.join("io"))?;
        let written = io
            .lines()
            .find_map(|l| l.strip_prefix("write_bytes: "))
            .context("no write_bytes in io")?;
        Ok(Cost {
            cpu_s: (user + system) as f64 / TICKS_PER_SECOND,
            written: written.trim().parse()?,
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Resources that processes have used since their start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    /// User and system time in seconds.
    pub(crate) cpu_s: f64,
    /// Bytes written to disk, or to be written.
    pub(crate) written: u64,
}

impl Cost {
    pub(crate) fn of(processes: &[Process]) -> Result<Self> {
        let mut sum = Self::default();
        for p in processes {
            let cost = p.read_cost()?;
            sum.cpu_s += cost.cpu_s;
            sum.written += cost.written;
        }
        Ok(sum)
    }

    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            cpu_s: self.cpu_s - before.cpu_s,
            written: self.written - before.written,
        }
    }

    pub(crate) fn add(&mut self, more: Self) {
        self.cpu_s += more.cpu_s;
        self.written += more.written;
    }
}
