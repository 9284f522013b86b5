//! Owners, modes and times of the files that `removed_dirs` and `socket_files` make in a sandbox.

use crate::checkpoint::frozen::sandbox::{open_inside, own_link};
use crate::resources::id_range::IdRange;
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// The id that a sandbox sees for an owner outside its range.
const NOBODY: u32 = 65534;

/// A user and a group, as the sandbox sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    user: u16,
    group: u16,
}

impl Owner {
    pub(crate) fn from_host(user: u32, group: u32, ids: IdRange) -> Self {
        let inside = |id: u32| {
            let id = ids.ids().contains(&id).then(|| id - ids.root_id());
            id.unwrap_or(NOBODY) as u16
        };
        Self {
            user: inside(user),
            group: inside(group),
        }
    }

    pub(crate) fn to_host(self, ids: IdRange) -> (Uid, Gid) {
        let [user, group] = [self.user, self.group].map(|id| ids.root_id() + u32::from(id));
        (Uid::from_raw(user), Gid::from_raw(group))
    }
}

/// The metadata that a file gets back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileMetadata {
    owner: Owner,
    mode: u32,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
}

impl FileMetadata {
    pub(crate) fn new(status: &Stat, ids: IdRange) -> Self {
        Self {
            owner: Owner::from_host(status.st_uid, status.st_gid, ids),
            mode: status.st_mode & 0o7777,
            modified: read_modified(status),
        }
    }

    pub(crate) fn apply(&self, file: &OwnedFd, ids: IdRange) -> io::Result<()> {
        let (user, group) = self.owner.to_host(ids);
        rustix::fs::chownat(file, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        rustix::fs::chmod(own_link(file), Mode::from_raw_mode(self.mode))?;
        set_modified(file, self.modified)
    }
}

fn read_modified(status: &Stat) -> (i64, i64) {
    (status.st_mtime, status.st_mtime_nsec as i64)
}

fn set_modified(file: &OwnedFd, (tv_sec, tv_nsec): (i64, i64)) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_OMIT,
        },
        last_modification: Timespec { tv_sec, tv_nsec },
    };
    let link = own_link(file);
    Ok(rustix::fs::utimensat(CWD, link, &times, AtFlags::empty())?)
}

/// Lets `work` change the entries of a directory below `root`, and puts its time back afterwards.
pub(crate) fn edit_dir<T>(
    root: impl AsFd,
    path: &Path,
    work: impl FnOnce(&OwnedFd) -> io::Result<T>,
) -> io::Result<T> {
    let edit = || {
        let dir = open_inside(root, path, OFlags::PATH | OFlags::DIRECTORY)?;
        let modified = read_modified(&fstat(&dir)?);
        let result = work(&dir)?;
        set_modified(&dir, modified).map(|()| result)
    };
    edit().map_err(|e| io::Error::new(e.kind(), format!("cannot change {}: {e}", path.display())))
}

/// Returns a file name that no file of a sandbox has.
pub(crate) fn make_temporary_name() -> String {
    format!(".tidepool-{:016x}", rand::random::<u64>())
}
