//! The complete state of a sandbox, read without any code under test: files with content hashes,
//! processes with their memory and kernel state ([`processes`]), IPC objects and mounts
//! ([`kernel`]). `run.rs` judges the inspector by it.
//!
//! Reading it has a side effect: after a `stat` the kernel uses finer time stamps for the next
//! write. It is therefore read only at some boundaries.

mod kernel;
mod processes;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

pub use processes::{Process, ProcessId};
pub(crate) use processes::{parse_range, used_pages};

pub(crate) type Digest = [u8; 32];

/// The state at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Truth {
    /// Files of the upper. Times of directories are left out: even a temporary file changes them.
    pub files: BTreeMap<PathBuf, Digest>,
    /// Files in `/dev/shm`.
    pub memory_files: BTreeMap<PathBuf, Digest>,
    /// All living processes but the first.
    pub processes: BTreeMap<ProcessId, Process>,
    /// IPC objects and message queues.
    pub objects: BTreeMap<String, String>,
    /// Mounts, by mount id.
    pub mounts: BTreeMap<String, String>,
}

impl Truth {
    /// Reads the state of the sandbox whose first process has the host pid `init`.
    pub fn read(upper: &Path, init: u32) -> Result<Self> {
        Ok(Self {
            files: hash_files(upper, Times::Compared, 0).context("walking the upper")?,
            memory_files: hash_memory_files(init)?,
            processes: processes::read(init).context("reading processes")?,
            objects: kernel::read_objects(init).context("reading IPC objects")?,
            mounts: kernel::read_mounts(init).context("reading mounts")?,
        })
    }
}

/// Returns the keys whose values differ between two maps.
pub fn differing<K: Ord + Clone, V: PartialEq>(a: &BTreeMap<K, V>, b: &BTreeMap<K, V>) -> Vec<K> {
    let mut keys: Vec<K> = a.keys().chain(b.keys()).cloned().collect();
    keys.sort();
    keys.dedup();
    keys.retain(|k| a.get(k) != b.get(k));
    keys
}

fn hash_memory_files(init: u32) -> Result<BTreeMap<PathBuf, Digest>> {
    let root = format!("/proc/{init}/root/dev/shm");
    hash_files(Path::new(&root), Times::Compared, 0).context("walking /dev/shm")
}

/// Whether a digest covers an entry's modification time. It never does for a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Times {
    Compared,
    Ignored,
}

/// Hashes a directory and each entry below it, by path. Subtracts `first_id`, the start of the id
/// range, from owners; 0 leaves them as they are.
pub(crate) fn hash_files(
    root: &Path,
    times: Times,
    first_id: u32,
) -> io::Result<BTreeMap<PathBuf, Digest>> {
    let mut found = BTreeMap::new();
    let mut links: HashMap<u64, Vec<PathBuf>> = HashMap::new();
    let mut todo = vec![PathBuf::new()];
    while let Some(path) = todo.pop() {
        let at = root.join(&path);
        let meta = fs::symlink_metadata(&at)?;
        if meta.is_file() && meta.nlink() > 1 {
            links.entry(meta.ino()).or_default().push(path.clone());
        } else if meta.is_dir() {
            for entry in fs::read_dir(&at)? {
                todo.push(path.join(entry?.file_name()));
            }
        }
        found.insert(path, entry_digest(&at, &meta, times, first_id)?);
    }
    // Hard links are part of the state: include the first name of the file.
    for names in links.into_values().filter(|n| n.len() > 1) {
        let mut names = names;
        names.sort();
        let first = names[0].clone();
        for name in names {
            if let Some(digest) = found.get_mut(&name) {
                let mut hash = blake3::Hasher::new();
                hash.update(digest).update(first.as_os_str().as_bytes());
                *digest = *hash.finalize().as_bytes();
            }
        }
    }
    Ok(found)
}

/// Hashes one entry: its kind, content, owner, mode, modification time and attributes.
pub(crate) fn entry_digest(
    at: &Path,
    meta: &fs::Metadata,
    times: Times,
    first_id: u32,
) -> io::Result<Digest> {
    let mut hash = blake3::Hasher::new();
    let kind = meta.file_type();
    let whiteout = kind.is_char_device() && meta.rdev() == 0;
    if whiteout {
        // All whiteouts share one inode, so only their existence counts.
        hash.update(b"whiteout");
    } else {
        let mode = if kind.is_symlink() { 0 } else { meta.mode() };
        let [user, group] = [meta.uid(), meta.gid()].map(|id| id.wrapping_sub(first_id));
        for v in [mode, user, group] {
            hash.update(&v.to_le_bytes());
        }
        if !meta.is_dir() && times == Times::Compared {
            hash.update(&meta.mtime().to_le_bytes());
            hash.update(&meta.mtime_nsec().to_le_bytes());
        }
        hash_attributes(at, &mut hash)?;
    }
    if meta.is_file() {
        hash.update(&fs::read(at)?);
    } else if kind.is_symlink() {
        hash.update(fs::read_link(at)?.as_os_str().as_bytes());
    }
    if meta.is_file() || meta.is_dir() {
        let flags = rustix::fs::ioctl_getflags(File::open(at)?);
        let kept = rustix::fs::IFlags::NODUMP | rustix::fs::IFlags::NOATIME;
        let bits = flags.map(|f| (f & kept).bits()).unwrap_or_default();
        hash.update(&u64::from(bits).to_le_bytes());
    }
    Ok(*hash.finalize().as_bytes())
}

fn hash_attributes(path: &Path, hash: &mut blake3::Hasher) -> io::Result<()> {
    let mut room = vec![0u8; 65536];
    let len = match rustix::fs::llistxattr(path, &mut room[..]) {
        Ok(len) => len,
        Err(rustix::io::Errno::NOTSUP) => return Ok(()),
        Err(e) => return Err(e.into()),
    };
    let mut names: Vec<&[u8]> = room[..len].split(|b| *b == 0).collect();
    names.sort_unstable();
    for name in names.into_iter().filter(|n| !n.is_empty()) {
        // Ignore the overlay's notes on the origin of a file, but not opaque markers and redirects.
        let own = name.starts_with(b"trusted.overlay.")
            && name != b"trusted.overlay.opaque"
            && name != b"trusted.overlay.redirect";
        if own {
            continue;
        }
        let mut value = vec![0u8; 65536];
        let len = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        hash.update(name);
        hash.update(&(len as u64).to_le_bytes());
        hash.update(&value[..len]);
    }
    Ok(())
}
