//! The CPU time of a cgroup, from a file that stays open. `processors.rs` reads that of each
//! active sandbox several times a second, and an open costs more than a read.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// For cgroup version 1 and 2: the file, the text before its first number, and that one's unit.
const SOURCES: [(&str, &str, u64); 2] =
    [("cpuacct.usage", "", 1), ("cpu.stat", "usage_usec ", 1000)];

pub(crate) struct CpuCounter {
    file: File,
    label: &'static str,
    unit_ns: u64,
}

impl CpuCounter {
    /// Finds the counter among the directories that a cgroup has in all hierarchies.
    pub(super) fn open(dirs: impl Iterator<Item = PathBuf> + Clone) -> Option<Self> {
        SOURCES.into_iter().find_map(|(name, label, unit_ns)| {
            let files = dirs
                .clone()
                .filter_map(|dir| File::open(dir.join(name)).ok());
            let mut counters = files.map(|file| Self {
                file,
                label,
                unit_ns,
            });
            counters.find(|counter| counter.read().is_some())
        })
    }

    /// Returns `None` once the cgroup is removed.
    pub(crate) fn read(&self) -> Option<Duration> {
        let mut start = [0; 64];
        let len = self.file.read_at(&mut start, 0).ok()?;
        let line = std::str::from_utf8(&start[..len]).ok()?.lines().next()?;
        let count: u64 = line.strip_prefix(self.label)?.parse().ok()?;
        Some(Duration::from_nanos(count.saturating_mul(self.unit_ns)))
    }
}
