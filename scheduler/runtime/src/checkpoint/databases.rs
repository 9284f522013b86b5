//! Open SQLite databases, whose device and inode numbers change in a restore.
//!
//! SQLite remembers both, and with stale ones it refuses writes or drops its own locks. A dump
//! saves the numbers beside the images, and a restore replaces them in the memory of the frozen
//! processes: see `docs/design/49-file-identity.md`.

use super::memory_scan::{ProcessMemory, WordPair};
use crate::error::{Context, Result};
use crate::files::{read_json, write_atomically};
use crate::processes::{Process, find_living_thread, read_process};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file beside the images; absent if no open file may be a database.
const FILE: &str = "databases.json";
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The size of every database is a multiple of SQLite's smallest page.
const SMALLEST_PAGE: u64 = 512;
/// SQLite avoids the descriptors of the standard streams.
const FIRST_FD: u32 = 3;

/// The device and inode number of a file, as two words of memory.
type FileId = WordPair;

/// An open file that may be a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenDatabase {
    /// The pid inside the sandbox.
    pid: i32,
    fd: u32,
    id: FileId,
}

/// Writes the numbers of the files that frozen processes hold beside the images.
pub(super) fn save(host_pids: &[i32], images: &Path) -> Result<()> {
    let processes = host_pids.iter().filter_map(|pid| read_process(*pid));
    let found: Vec<_> = processes.flat_map(|p| list_databases(&p)).collect();
    if found.is_empty() {
        return Ok(());
    }
    let json = serde_json::to_vec(&found).context(|| "cannot encode the open databases".into())?;
    write_atomically(&images.join(FILE), &json)
}

fn list_databases(process: &Process) -> Vec<OpenDatabase> {
    let entries = fs::read_dir(format!("/proc/{}/fd", find_living_thread(process.pid)));
    let describe = |entry: fs::DirEntry| {
        let fd = entry.file_name().to_str()?.parse().ok()?;
        let file = fs::metadata(entry.path()).ok()?;
        // Not by its header: a new database is empty, and an encrypted one has none.
        let may_be = file.is_file() && file.nlink() > 0 && file.len() % SMALLEST_PAGE == 0;
        (may_be && fd >= FIRST_FD).then(|| OpenDatabase {
            pid: process.inside_pid,
            fd,
            id: [file.dev(), file.ino()],
        })
    };
    let entries = entries.into_iter().flatten().flatten();
    entries.filter_map(describe).collect()
}

/// Reads the numbers beside the images.
pub(super) fn load(images: &Path) -> Result<Vec<OpenDatabase>> {
    let path = images.join(FILE);
    if !path.exists() {
        return Ok(Vec::new());
    }
    read_json(&path, MAX_FILE_BYTES)
}

/// Gives restored, frozen processes the present numbers of their databases.
pub(super) fn renumber(saved: &[OpenDatabase], host_pids: &[i32]) -> Result<()> {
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
    let ids: HashSet<FileId> = old.values().copied().collect();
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
                .is_some_and(|id| old.get(&(fd as u32)) == Some(id))
    })?;
    for [pointer, fd] in owners.into_values() {
        let file = fs::metadata(format!("/proc/{pid}/fd/{}", fd as u32))?;
        memory.write_pair(pointer, [file.dev(), file.ino()])?;
    }
    Ok(())
}
