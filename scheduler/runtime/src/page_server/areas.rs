//! Reads from `/proc` the state of areas that the kernel does not report to the page server.

use super::ranges::{Run, Runs};
use crate::pagemap::parse_range;
use crate::processes::{find_living_thread, read_lossy};
use std::io;
use std::ops::Range;
use std::path::Path;

/// The registered areas of a process.
#[derive(Debug, Default)]
pub(super) struct Areas {
    pub(super) registered: Vec<Range<u64>>,
    /// Those among them that a forked child gets empty, or not at all.
    pub(super) private: Vec<Range<u64>>,
}

impl Areas {
    /// Reads the areas of a process. One that has ended has none.
    pub(super) fn read(pid: i32) -> Self {
        let smaps = read_lossy(format!("/proc/{}/smaps", find_living_thread(pid)));
        Self::parse(&smaps.unwrap_or_default())
    }

    fn parse(smaps: &str) -> Self {
        let (mut this, mut area) = (Self::default(), None);
        for line in smaps.lines() {
            // Only the first line of an area begins with a digit or a small letter.
            if !line.starts_with(|c: char| c.is_ascii_uppercase()) {
                area = line.split(' ').next().and_then(parse_range);
            } else if let Some(flags) = line.strip_prefix("VmFlags:") {
                let has = |wanted| flags.split(' ').any(|flag| flag == wanted);
                let area = area.take().filter(|_| has("um"));
                this.private
                    .extend(area.clone().filter(|_| has("wf") || has("dc")));
                this.registered.extend(area);
            }
        }
        this
    }

    /// Returns the parts of `runs` that lie in no registered area.
    pub(super) fn find_outside(&self, runs: &Runs) -> Runs {
        let mut outside = Runs::default();
        let mut start = 0;
        for area in self.registered.iter().chain([&(u64::MAX..u64::MAX)]) {
            let gap = start..area.start.max(start);
            runs.find(gap).for_each(|run: Run| outside.insert(run));
            start = area.end;
        }
        outside
    }
}

/// Lists the processes in a cgroup's file of them.
pub(super) fn list_processes(procs_file: &Path) -> io::Result<Vec<i32>> {
    let text = std::fs::read_to_string(procs_file)?;
    let mut pids: Vec<i32> = text.lines().filter_map(|pid| pid.parse().ok()).collect();
    pids.sort_unstable();
    pids.dedup();
    Ok(pids)
}
