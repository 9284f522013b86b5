//! Estimates the size of process images before a dump, for [`crate::Containers::estimate_images`].
//!
//! CRIU writes the pages of each process, even those that processes share after a fork. So the
//! images of a sandbox can be much larger than its memory.

use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use crate::checkpoint::repairs::sockets::tcp::count_queued_bytes;
use crate::error::Result;
use crate::processes::{find_deleted_files, find_field, find_living_thread, read_lossy};
use crate::resources::cgroup::Cgroups;
use std::collections::BTreeMap;

/// Room for the descriptions of a process: its mappings, descriptors and threads.
const PROCESS_BYTES: u64 = 128 << 10;
/// Room for the images that exist once per sandbox.
const SANDBOX_BYTES: u64 = 8 << 20;

/// The expected size of process images.
#[derive(Debug, Clone, Copy)]
pub struct ImageEstimate {
    pub bytes: u64,
    /// The part of `bytes` for deleted files that are open, and for the queues of sockets.
    pub held_bytes: u64,
}

/// Estimates the size of the images of all processes in a cgroup.
pub(crate) fn estimate_images(
    cgroups: &Cgroups,
    cgroup: &str,
    counts_held: bool,
) -> Result<ImageEstimate> {
    let pids = cgroups.list_processes(cgroup)?;
    let threads: Vec<i32> = pids.iter().map(|pid| find_living_thread(*pid)).collect();
    let own: u64 = threads.iter().map(|pid| read_own_memory(*pid)).sum();
    let shared = cgroups.read_shared_memory(cgroup).unwrap_or_default();
    let held_bytes = match counts_held {
        true => count_held_bytes(&pids),
        false => 0,
    };
    let descriptions = pids.len() as u64 * PROCESS_BYTES + SANDBOX_BYTES;
    let bytes = own + shared + held_bytes + descriptions;
    Ok(ImageEstimate { bytes, held_bytes })
}

fn count_held_bytes(pids: &[i32]) -> u64 {
    // Without init, there is no dump.
    let Ok(sandbox) = FrozenSandbox::read(pids) else {
        return 0;
    };
    let find_deleted = |(pid, host_pid): (&i32, &i32)| {
        let open = sandbox.deleted.iter().filter(|open| open.pid == *pid);
        find_deleted_files(*host_pid, &Vec::from_iter(open.map(|open| open.fd)))
    };
    // CRIU copies deleted files that are still open, each once.
    let deleted = BTreeMap::from_iter(sandbox.pids.iter().flat_map(find_deleted));
    // The sandbox may run, and close a socket meanwhile.
    let queued = count_queued_bytes(&sandbox);
    deleted.values().sum::<u64>() + queued.unwrap_or_default()
}

/// Reads how much memory of a process belongs to no file.
pub(crate) fn read_own_memory(pid: i32) -> u64 {
    let status = read_lossy(format!("/proc/{pid}/status")).unwrap_or_default();
    let read = |name| {
        let value = find_field(&status, name)?;
        value.strip_suffix(" kB")?.parse::<u64>().ok()
    };
    let sizes = ["RssAnon:", "VmSwap:"].map(read);
    sizes.into_iter().flatten().sum::<u64>() << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_memory_grows_with_written_pages() {
        let me = std::process::id() as i32;
        let before = read_own_memory(me);
        let pages = vec![7u8; 64 << 20];
        let after = read_own_memory(me);
        assert!(after >= before + (60 << 20), "{before} {after}");
        drop(pages);
    }
}
