//! Finds out whether a sandbox waits for contents that the host is fetching. The daemon asks
//! several times a second during such a fetch. See `docs/design/119-lost-time.md`.

use super::Resources;
use crate::config::SandboxName;
use crate::processes::{is_sleeping_in, list_threads, read_task_state};
use std::path::Path;

/// The contents for which a thread may wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    Disk,
    PageServer,
}

impl Resources {
    /// Returns whether a thread of a claim's members waits in that way. Blocks on files.
    pub fn has_blocked_thread(&self, claim: &SandboxName, blocker: Blocker) -> bool {
        let is_blocked = |tid: i32| match blocker {
            Blocker::Disk => read_task_state(Path::new(&format!("/proc/{tid}"))) == Some('D'),
            Blocker::PageServer => is_sleeping_in(tid, &["handle_userfault"]),
        };
        let members = self.list_members(claim).unwrap_or_default();
        let records = members
            .iter()
            .filter_map(|name| self.records.get(name).ok());
        // The freezer of cgroups version 1 shows all threads as if they waited for a disk.
        let thawed = records.filter(|own| !self.cgroups.is_frozen(&own.cgroup).unwrap_or(true));
        let mut pids = thawed.filter_map(|own| self.cgroups.list_processes(&own.cgroup).ok());
        pids.any(|pids| list_threads(&pids).into_iter().any(is_blocked))
    }
}
