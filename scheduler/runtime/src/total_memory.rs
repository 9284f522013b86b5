//! Reads the memory that all sandboxes of a host use, in either version of cgroups. The host daemon
//! admits and evicts sandboxes by it. No reading uses a disk.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::event::{EventfdFlags, eventfd};

use crate::error::Result;
use crate::resources::cgroup::Cgroups;

/// The lines of `memory.stat` for memory that the kernel cannot reclaim, in version 1.
const FIELDS_V1: &[&str] = &["total_rss", "total_shmem"];
/// The same in version 2.
const FIELDS_V2: &[&str] = &[
    "anon",
    "shmem",
    "kernel_stack",
    "pagetables",
    "slab_unreclaimable",
    "sock",
];

/// The memory of the sandboxes below one cgroup.
#[derive(Debug)]
pub struct TotalMemory {
    cgroups: Cgroups,
    parent: String,
    /// The parent's directory with the memory controller. The first sandbox makes it.
    dir: OnceLock<PathBuf>,
    /// Version 1 has no counter of shortages, and reports each one to this eventfd.
    shortage_events: OnceLock<Option<File>>,
    shortages: AtomicU64,
}

impl TotalMemory {
    /// Prepares for the sandboxes of a [`RuntimeConfig::cgroup_parent`](crate::RuntimeConfig).
    pub fn new(cgroup_parent: &str) -> Result<Self> {
        Ok(Self {
            cgroups: Cgroups::find()?,
            parent: cgroup_parent.to_owned(),
            dir: OnceLock::new(),
            shortage_events: OnceLock::new(),
            shortages: AtomicU64::new(0),
        })
    }

    fn find_dir(&self) -> Option<&PathBuf> {
        self.dir.get().or_else(|| {
            let mut dirs = self.cgroups.find_dirs(&self.parent).into_iter();
            let found = dirs.find(|dir| dir.join("memory.stat").exists())?;
            Some(self.dir.get_or_init(|| found))
        })
    }

    /// Reads the memory of all sandboxes that the kernel cannot reclaim.
    pub fn read_used(&self) -> u64 {
        self.find_dir().map_or(0, |dir| read_used(dir))
    }

    /// Reads the same for each instance that `select` gives a key. It gets the name of the
    /// instance's cgroup, which begins with the name of the instance.
    pub fn list_used<K>(&self, select: impl Fn(&str) -> Option<K>) -> Vec<(K, u64)> {
        let entries = self.find_dir().and_then(|dir| fs::read_dir(dir).ok());
        let read = |entry: fs::DirEntry| {
            let key = select(entry.file_name().to_str()?)?;
            Some((key, read_used(&entry.path())))
        };
        let entries = entries.into_iter().flatten().flatten();
        entries.filter_map(read).collect()
    }

    /// Counts how often the limit of all sandboxes has made the kernel look for a process to kill.
    /// The limits of single sandboxes do not count. Only a change of the result has a meaning.
    pub fn count_shortages(&self) -> u64 {
        let Some(dir) = self.find_dir() else { return 0 };
        let events = self.shortage_events.get_or_init(|| watch_shortages(dir));
        let Some(mut events) = events.as_ref() else {
            let text = fs::read_to_string(dir.join("memory.events.local"));
            return add_fields(&text.unwrap_or_default(), &["oom"]);
        };
        let mut count = [0; 8];
        if events.read_exact(&mut count).is_ok() {
            self.shortages.fetch_add(u64::from_ne_bytes(count), Relaxed);
        }
        self.shortages.load(Relaxed)
    }
}

/// Returns `None` in version 2.
fn watch_shortages(dir: &Path) -> Option<File> {
    let control = File::open(dir.join("memory.oom_control")).ok()?;
    let events = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).ok()?;
    let request = format!("{} {}", events.as_raw_fd(), control.as_raw_fd());
    fs::write(dir.join("cgroup.event_control"), request).ok()?;
    Some(events.into())
}

fn read_used(dir: &Path) -> u64 {
    parse_used(&fs::read_to_string(dir.join("memory.stat")).unwrap_or_default())
}

fn parse_used(stat: &str) -> u64 {
    let is_v1 = stat.contains("total_rss ");
    add_fields(stat, if is_v1 { FIELDS_V1 } else { FIELDS_V2 })
}

fn add_fields(text: &str, names: &[&str]) -> u64 {
    let fields = text.lines().filter_map(|line| line.split_once(' '));
    let chosen = fields.filter(|(name, _)| names.contains(name));
    chosen.flat_map(|(_, value)| value.parse::<u64>()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_files_do_not_count_in_either_version() {
        let v1 = "cache 0\nrss 0\nshmem 0\ntotal_cache 900\ntotal_rss 20\ntotal_rss_huge 10\n\
                  total_shmem 3\n";
        assert_eq!(parse_used(v1), 23);
        let v2 = "anon 20\nfile 900\nkernel 500\npagetables 1\nshmem 3\nanon_thp 10\n\
                  slab_reclaimable 400\nslab_unreclaimable 2\n";
        assert_eq!(parse_used(v2), 26);
    }

    #[test]
    fn version_2_counts_shortages_without_their_kills() {
        let dir = tempfile::tempdir().unwrap();
        let memory = TotalMemory::new("absent").unwrap();
        memory.dir.set(dir.path().into()).unwrap();
        let events = "low 0\nhigh 0\nmax 9\noom 2\noom_kill 1\n";
        fs::write(dir.path().join("memory.events.local"), events).unwrap();
        assert_eq!(memory.count_shortages(), 2);
    }
}
