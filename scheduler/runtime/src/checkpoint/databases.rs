//! Open SQLite databases, whose device or inode number has changed for their process.
//!
//! SQLite remembers both, and with stale ones it refuses writes or drops its own locks. A restore
//! replaces them in the memory of the frozen processes: see `docs/design/49-file-identity.md`.

use super::memory_scan::ProcessMemory;
use super::open_files::{FileId, OpenFile};
use crate::container::device_number::CONSTANT_DEVICE;
use crate::error::{Context, Result};
use crate::processes::read_process;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Gives restored, frozen processes the present numbers of their databases.
pub(super) fn renumber(saved: &[OpenFile], host_pids: &[i32]) -> Result<()> {
    for process in host_pids.iter().filter_map(|pid| read_process(*pid)) {
        let own = saved.iter().filter(|file| file.pid == process.inside_pid);
        let old: HashMap<u32, FileId> = own.map(|file| (file.fd, file.id)).collect();
        if !old.is_empty() {
            renumber_process(process.pid, &old).context(|| {
                let pid = process.inside_pid;
                format!("cannot update the open databases of process {pid} inside the sandbox")
            })?;
        }
    }
    Ok(())
}

/// Finds `unixFile` structures: a pointer to the numbers of a file, followed by its descriptor.
fn renumber_process(pid: i32, old: &HashMap<u32, FileId>) -> io::Result<()> {
    let memory = ProcessMemory::open(pid)?;
    // A process with the preloaded library remembers the constant device.
    let list_views = |id: &FileId| [*id, [CONSTANT_DEVICE, id[1]]];
    let ids: HashSet<FileId> = old.values().flat_map(list_views).collect();
    let devices = Vec::from_iter(HashSet::<u64>::from_iter(ids.iter().map(|id| id[0])));
    let places = memory.find_pairs(|pair| devices.contains(&pair[0]) && ids.contains(&pair))?;
    let (Some(lowest), Some(highest)) = (places.keys().min(), places.keys().max()) else {
        return Ok(());
    };
    // The descriptor is an `int`, and other fields share its word.
    let owners = memory.find_pairs(|[pointer, fd]| {
        (lowest..=highest).contains(&&pointer)
            && places
                .get(&pointer)
                .zip(old.get(&(fd as u32)))
                .is_some_and(|(found, id)| list_views(id).contains(found))
    })?;
    for [pointer, fd] in owners.into_values() {
        let file = fs::metadata(format!("/proc/{pid}/fd/{}", fd as u32))?;
        let device = match places[&pointer] {
            [CONSTANT_DEVICE, _] => CONSTANT_DEVICE,
            _ => file.dev(),
        };
        memory.write_pair(pointer, [device, file.ino()])?;
    }
    Ok(())
}
