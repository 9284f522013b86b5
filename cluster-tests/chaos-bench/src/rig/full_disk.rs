//! Fills the disk of a host, and makes the kernel write the files of its sandboxes meanwhile.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use rustix::fs::{Advice, FallocateFlags, Mode, OFlags, fadvise, fallocate, fstatvfs, syncfs};

use super::machine::list_dir;

/// A file that takes free space until it is dropped.
pub(crate) struct Filler {
    path: PathBuf,
    file: File,
}

impl Filler {
    /// Leaves so many bytes, and the blocks that only root may use.
    pub(crate) fn leave(state: &Path, left: u64) -> Self {
        let path = state.join("filler");
        let file = File::create(&path).expect("room for an empty file");
        let space = fstatvfs(&file).expect("a mounted disk");
        let bytes = (space.f_bavail * space.f_frsize).saturating_sub(left);
        // After a failure, the disk is full too.
        let _ = fallocate(&file, FallocateFlags::empty(), 0, bytes);
        Self { path, file }
    }

    /// Takes root's blocks too, with which a loop device would go on writing.
    pub(crate) fn take_all(state: &Path) -> Self {
        let filler = Self::leave(state, 0);
        let mut end = filler.file.metadata().expect("an open file").len();
        for step in [16 << 20, 256 << 10, 4 << 10] {
            while fallocate(&filler.file, FallocateFlags::empty(), end, step).is_ok() {
                end += step;
            }
        }
        filler
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        fs::remove_file(&self.path).expect("the filler exists");
    }
}

/// Writes back each sandbox's files and drops their cache, as time and a lack of memory would.
/// Each disk gets a thread, since it may wait for space.
pub(crate) fn begin_writebacks(state: &Path) -> Vec<JoinHandle<()>> {
    let begin = |sandbox: PathBuf| {
        std::thread::spawn(move || {
            let upper = sandbox.join("disk/upper");
            if let Ok(dir) = File::open(&upper) {
                // The sandbox's next command tells whether an error has done harm.
                let _ = syncfs(dir);
                drop_cache(&upper);
            }
        })
    };
    list_dir(state.join("sandboxes")).map(begin).collect()
}

/// Only for these files: `drop_caches` would slow down the whole machine.
fn drop_cache(path: &Path) {
    let Ok(found) = fs::symlink_metadata(path) else {
        return;
    };
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if found.is_dir() {
        list_dir(path).for_each(|entry| drop_cache(&entry));
    } else if found.is_file()
        && let Ok(file) = rustix::fs::open(path, flags, Mode::empty())
    {
        let _ = fadvise(file, 0, None, Advice::DontNeed);
    }
}
