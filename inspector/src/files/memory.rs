//! The contents of a sandbox's memory-backed file systems, read from outside. `observation`
//! compares their digest with the previous one.
//!
//! No probe set sees tmpfs, and a store through a shared mapping leaves no other trace. The
//! contents are small, so they are walked and hashed at every boundary. POSIX message queues cannot
//! be read from outside: their existence counts as a change, as does everything else that cannot be
//! read in full.

use std::ffi::CStr;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, openat, statat};
use serde::{Deserialize, Serialize};
use tidepool_scheduler_core::mountinfo;

use crate::processes::procfs::read_mount_table;

/// Most entries that are read in one sandbox.
const MAX_ENTRIES: u64 = 50_000;
/// Most bytes of contents that are hashed.
const MAX_BYTES: u64 = 64 << 20;
/// Deepest nesting of directories.
const MAX_DEPTH: u32 = 64;
/// Size of a buffer. An extended attribute cannot be longer, nor can a file's list of attribute
/// names.
const BUFFER: usize = 64 << 10;
/// The host binds a directory of its own here, from `/run`, and writes it anew for each instance.
const HOST_WRITTEN_DIR: &[u8] = b"/sys/devices/system/cpu";

/// The contents of a sandbox's memory-backed file systems.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFiles {
    #[serde(with = "hex::serde")]
    digest: [u8; 32],
    /// Why the reading is incomplete, if it is.
    pub unsure: Option<String>,
}

impl MemoryFiles {
    /// Whether the contents are surely the same.
    #[must_use]
    pub fn same_as(&self, other: &Self) -> bool {
        self.unsure.is_none() && other.unsure.is_none() && self.digest == other.digest
    }

    /// Reads the contents of the sandbox whose first process has this host process id.
    #[must_use]
    pub fn read(init_pid: u32) -> Self {
        Self::read_with_mounts(init_pid, read_mount_table(init_pid).as_deref())
    }

    /// Like [`Self::read`], with the sandbox's mount table already read.
    pub(crate) fn read_with_mounts(init_pid: u32, mount_table: Result<&[u8], &io::Error>) -> Self {
        let mut hasher = TreeHasher::default();
        let hashed = match mount_table {
            Ok(table) => hasher
                .add_mounts(init_pid, table)
                .map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };
        Self {
            digest: *hasher.hasher.finalize().as_bytes(),
            unsure: hashed.err().map(|e| format!("memory-backed files: {e}")),
        }
    }
}

/// Hashes directory trees. A digest stored by another version may differ, which costs a dump.
#[derive(Default)]
struct TreeHasher {
    hasher: blake3::Hasher,
    entries: u64,
    bytes: u64,
    /// For the names of attributes.
    names: Vec<u8>,
    /// For the values of attributes and the contents of files.
    contents: Vec<u8>,
}

impl TreeHasher {
    fn add_mounts(&mut self, init_pid: u32, mount_table: &[u8]) -> io::Result<()> {
        let root = PathBuf::from(format!("/proc/{init_pid}/root"));
        for mount in find_memory_mounts(mount_table) {
            let relative = mount.point.strip_prefix("/").unwrap_or(&mount.point);
            let directory = rustix::fs::open(
                root.join(relative),
                OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            );
            // The runtime hides some files by mounting `/dev/null` over them: a tmpfs mount that is
            // no directory. Any other failure to open skips the mount too.
            let Ok(directory) = directory else { continue };
            let stat = statat(&directory, c"", AtFlags::EMPTY_PATH)?;
            self.hasher.update(mount.point.as_os_str().as_bytes());
            self.add_metadata(c"", &stat);
            self.add_attributes(&directory)?;
            let before = self.entries;
            self.add_directory(directory, stat.st_dev, 0)?;
            if mount.has_queues && self.entries > before {
                return Err(io::Error::other(
                    "the messages of a queue cannot be read from outside",
                ));
            }
        }
        Ok(())
    }

    fn add_directory(&mut self, dir: OwnedFd, dev: u64, depth: u32) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!(
                "nested deeper than {MAX_DEPTH} directories"
            )));
        }
        let mut names = Vec::new();
        for entry in Dir::read_from(dir.as_fd())? {
            let name = entry?.file_name().to_owned();
            if !matches!(name.to_bytes(), b"." | b"..") {
                names.push(name);
            }
            if self.entries + names.len() as u64 > MAX_ENTRIES {
                return Err(io::Error::other(format!("more than {MAX_ENTRIES} entries")));
            }
        }
        names.sort();
        self.entries += names.len() as u64;
        // The count tells where the directory ends: `a/b` must differ from `a` beside `b`.
        self.hasher.update(&(names.len() as u64).to_le_bytes());
        for name in names {
            let stat = match statat(&dir, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => stat,
                Err(rustix::io::Errno::NOENT) => continue,
                Err(e) => return Err(e.into()),
            };
            self.add_metadata(&name, &stat);
            // Another file system is mounted here.
            if stat.st_dev != dev {
                continue;
            }
            self.add_contents(&dir, &name, &stat, depth)?;
        }
        Ok(())
    }

    fn add_metadata(&mut self, name: &CStr, stat: &Stat) {
        let length = name.to_bytes().len() as u64;
        self.hasher.update(&length.to_le_bytes());
        self.hasher.update(name.to_bytes());
        for number in [
            u64::from(stat.st_mode),
            u64::from(stat.st_uid),
            u64::from(stat.st_gid),
            stat.st_ino,
        ] {
            self.hasher.update(&number.to_le_bytes());
        }
        // The time of a directory changes even if a new entry is gone again, so it is left out.
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            self.hasher.update(&stat.st_mtime.to_le_bytes());
            self.hasher.update(&stat.st_mtime_nsec.to_le_bytes());
        }
    }

    fn add_contents(
        &mut self,
        dir: &OwnedFd,
        name: &CStr,
        stat: &Stat,
        depth: u32,
    ) -> io::Result<()> {
        // Without waiting: a process may have put a fifo in the file's place since `stat`.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let file = openat(dir, name, flags, Mode::empty())?;
                if rustix::fs::fstat(&file)?.st_mode != stat.st_mode {
                    return Err(io::Error::other("a file was replaced while it was read"));
                }
                self.add_file(file, stat.st_size as u64)
            }
            FileType::Directory => {
                let inner = openat(dir, name, flags | OFlags::DIRECTORY, Mode::empty())?;
                self.add_attributes(&inner)?;
                self.add_directory(inner, stat.st_dev, depth + 1)
            }
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(dir, name, Vec::new())?;
                self.hasher.update(target.to_bytes());
                Ok(())
            }
            _ => {
                self.hasher.update(&stat.st_rdev.to_le_bytes());
                Ok(())
            }
        }
    }

    /// Adds extended attributes, if the file system has any.
    fn add_attributes(&mut self, fd: &OwnedFd) -> io::Result<()> {
        use rustix::fs::{fgetxattr, flistxattr};
        self.names.resize(BUFFER, 0);
        self.contents.resize(BUFFER, 0);
        let len = match flistxattr(fd, &mut self.names[..]) {
            Ok(len) => len,
            Err(rustix::io::Errno::NOTSUP | rustix::io::Errno::NOSYS) => return Ok(()),
            Err(e) => return Err(e.into()),
        };
        let mut names: Vec<&[u8]> = self.names[..len].split(|b| *b == 0).collect();
        names.sort_unstable();
        for name in names.into_iter().filter(|n| !n.is_empty()) {
            let len = fgetxattr(fd, name, &mut self.contents[..])?;
            self.hasher.update(name);
            self.hasher.update(&(len as u64).to_le_bytes());
            self.hasher.update(&self.contents[..len]);
        }
        Ok(())
    }

    fn add_file(&mut self, file: OwnedFd, len: u64) -> io::Result<()> {
        self.add_attributes(&file)?;
        self.bytes += len;
        if self.bytes > MAX_BYTES {
            return Err(io::Error::other(format!(
                "more than {} MiB of contents",
                MAX_BYTES >> 20
            )));
        }
        self.hasher.update(&len.to_le_bytes());
        let mut file = fs::File::from(file).take(MAX_BYTES);
        self.contents.resize(BUFFER, 0);
        loop {
            match file.read(&mut self.contents)? {
                0 => return Ok(()),
                n => self.hasher.update(&self.contents[..n]),
            };
        }
    }
}

/// A memory-backed file system.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MemoryMount {
    point: PathBuf,
    /// It holds message queues instead of files.
    has_queues: bool,
}

fn find_memory_mounts(mount_table: &[u8]) -> Vec<MemoryMount> {
    let is_of_host = |mount: &mountinfo::Mount<'_>| {
        mount.point == HOST_WRITTEN_DIR && mount.options.starts_with(b"ro,")
    };
    let all = mountinfo::parse(mount_table).filter(|mount| !is_of_host(mount));
    let in_memory = all.filter(|mount| matches!(mount.kind, b"tmpfs" | b"mqueue"));
    let mut mounts = Vec::from_iter(in_memory.map(|mount| MemoryMount {
        point: mount.path(),
        has_queues: mount.kind == b"mqueue",
    }));
    mounts.sort();
    mounts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_read_only_directory_of_cpus_is_left_to_the_host() {
        let count = |point: &str, access: &str| {
            let line = format!("9 8 0:7 /own {point} {access},nosuid - tmpfs tmpfs rw");
            find_memory_mounts(line.as_bytes()).len()
        };
        let cpus = "/sys/devices/system/cpu";
        assert_eq!(count(cpus, "ro"), 0);
        assert_eq!([count(cpus, "rw"), count("/dev/shm", "ro")], [1, 1]);
    }

    #[test]
    fn rewritten_file_of_same_length_changes_the_digest() {
        // /dev/shm is one of this process's own mounts.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let file = dir.path().join("f");
        fs::write(&file, b"one").unwrap();
        let hash = || {
            let mut hasher = TreeHasher::default();
            let flags = OFlags::RDONLY | OFlags::DIRECTORY;
            let fd = rustix::fs::open(dir.path(), flags, Mode::empty()).unwrap();
            let dev = statat(&fd, c"", AtFlags::EMPTY_PATH).unwrap().st_dev;
            hasher.add_directory(fd, dev, 0).unwrap();
            hasher.hasher.finalize()
        };
        let before = hash();
        assert_eq!(before, hash());
        fs::write(&file, b"two").unwrap();
        assert_ne!(before, hash());
    }
}
