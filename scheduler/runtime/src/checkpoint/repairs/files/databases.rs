//! Open SQLite databases, whose device or inode number has changed for their process.
//!
//! SQLite remembers both, and with stale ones it refuses writes or drops its own locks. A restore
//! replaces them in the memory of the frozen processes: see `docs/design/49-file-identity.md`.

use super::open_files::{FileId, OpenFile, is_go, read_header};
use crate::checkpoint::frozen::memory_scan::ProcessMemory;
use crate::error::{Context, Result};
use crate::processes::{read_lossy, read_process};
use crate::root::device_number::{DEVICE_PATH, ReportedDevices, SPARE_DEVICE};
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The C library of the SQLite that is translated to Go. It calls the kernel by itself.
const GO_LIBC: &[u8] = b"modernc.org/libc";
const SEARCH_STEP_BYTES: u64 = 1 << 20;
const MAX_BINARY_BYTES: u64 = 1 << 30;

/// Gives restored, frozen processes the present numbers of their databases.
pub(crate) fn renumber(saved: &[OpenFile], host_pids: &[i32], root: &Path) -> Result<()> {
    for process in host_pids.iter().filter_map(|pid| read_process(*pid)) {
        let own = saved.iter().filter(|file| file.pid == process.inside_pid);
        let old: HashMap<u32, FileId> = own.map(|file| (file.fd, file.id)).collect();
        if !old.is_empty() {
            renumber_process(process.pid, &old, root).context(|| {
                let pid = process.inside_pid;
                format!("cannot update the open databases of process {pid} inside the sandbox")
            })?;
        }
    }
    Ok(())
}

/// Finds `unixFile` structures: a pointer to the numbers of a file, followed by its descriptor.
fn renumber_process(pid: i32, old: &HashMap<u32, FileId>, root: &Path) -> io::Result<()> {
    let memory = ProcessMemory::open(pid)?;
    // A process with the preloaded library remembers the device that this has reported.
    let reported = ReportedDevices::read(root)?;
    let list_views = |id: &FileId| [id[0], reported.first, SPARE_DEVICE].map(|dev| [dev, id[1]]);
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
    let has_library = !owners.is_empty() && sqlite_uses_library(pid)?;
    for [pointer, fd] in owners.into_values() {
        let file = fs::metadata(format!("/proc/{pid}/fd/{}", fd as u32))?;
        let was_translated = places[&pointer] != old[&(fd as u32)];
        let device = if was_translated || has_library {
            reported.translate(file.dev())
        } else {
            file.dev()
        };
        memory.write_pair(pointer, [device, file.ino()])?;
    }
    Ok(())
}

/// Returns whether the SQLite of a process asks the preloaded library. Until the first restore,
/// its numbers do not tell.
fn sqlite_uses_library(pid: i32) -> io::Result<bool> {
    let maps = read_lossy(format!("/proc/{pid}/maps")).unwrap_or_default();
    if !maps.contains(DEVICE_PATH) {
        return Ok(false);
    }
    if !is_go(&read_header(pid)?) {
        return Ok(true);
    }
    let mut binary = File::open(format!("/proc/{pid}/exe"))?.take(MAX_BINARY_BYTES);
    let mut part = Vec::new();
    while (&mut binary)
        .take(SEARCH_STEP_BYTES)
        .read_to_end(&mut part)?
        > 0
    {
        if part.windows(GO_LIBC.len()).any(|bytes| bytes == GO_LIBC) {
            return Ok(false);
        }
        part.drain(..part.len().saturating_sub(GO_LIBC.len()));
    }
    Ok(true)
}
