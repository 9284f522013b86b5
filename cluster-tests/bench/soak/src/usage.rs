//! Follows the disks of all hosts and the memory of the first one. `main.rs` takes the samples.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tidepool_cluster_tests::Fleet;

use crate::HOSTS;

#[derive(Debug, Clone, Copy)]
struct Sample {
    turns: u64,
    /// The used share of the fullest disk.
    disk_share: f64,
    rss_bytes: u64,
}

/// The figures of a run. Growth compares the means of its last and its second quarter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Levels {
    pub(crate) disk_peak: f64,
    pub(crate) disk_growth: f64,
    pub(crate) rss_growth: f64,
    /// At the end.
    pub(crate) rss_bytes: u64,
}

pub(crate) struct Usage {
    daemon_pid: u32,
    /// `None` while a disk is replaced.
    disks: Mutex<Vec<Option<PathBuf>>>,
    samples: Mutex<Vec<Sample>>,
}

impl Usage {
    pub(crate) fn new(fleet: &Fleet) -> Self {
        Self {
            daemon_pid: fleet.host(0).daemon_pid(),
            disks: Mutex::new((0..HOSTS).map(|i| Some(fleet.host(i).state())).collect()),
            samples: Mutex::default(),
        }
    }

    pub(crate) fn set_disk(&self, host: usize, path: Option<PathBuf>) {
        self.disks.lock().expect("no holder panics")[host] = path;
    }

    pub(crate) fn add_sample(&self, turns: u64) {
        let disks = self.disks.lock().expect("no holder panics");
        let shares = disks.iter().flatten().map(|disk| read_used_share(disk));
        let sample = Sample {
            turns,
            disk_share: shares.fold(0.0, f64::max),
            rss_bytes: read_rss_bytes(self.daemon_pid),
        };
        self.samples.lock().expect("no holder panics").push(sample);
    }

    pub(crate) fn summarize(&self) -> Levels {
        let samples = self.samples.lock().expect("no holder panics");
        let turns = samples.last().map_or(0, |sample| sample.turns) + 1;
        let mean = |quarter: u64, value: fn(&Sample) -> f64| {
            let within = samples.iter().filter(|s| s.turns * 4 / turns == quarter);
            within.clone().map(value).sum::<f64>() / within.count() as f64
        };
        let growth = |value| mean(3, value) / mean(1, value);
        Levels {
            disk_peak: samples.iter().map(|s| s.disk_share).fold(0.0, f64::max),
            disk_growth: growth(|s| s.disk_share),
            rss_growth: growth(|s| s.rss_bytes as f64),
            rss_bytes: samples.last().map_or(0, |sample| sample.rss_bytes),
        }
    }
}

/// Returns the share as `df` shows it: blocks that are reserved for root do not count.
fn read_used_share(disk: &Path) -> f64 {
    let stat = rustix::fs::statvfs(disk).expect("the disk of a host is mounted");
    let used = stat.f_blocks - stat.f_bfree;
    used as f64 / (used + stat.f_bavail) as f64
}

fn read_rss_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.expect("the daemon of host 0 lives") << 10
}
