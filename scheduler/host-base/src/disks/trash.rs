//! Deleting directories in the background. The directories of ended sandboxes and unfinished images
//! go here.
//!
//! A directory is moved into the trash at once and deleted later, on a few threads. So a removal
//! answers soon, and its space comes back only later. A new daemon continues what an earlier one
//! left.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::statvfs;
use tokio::sync::watch;

use crate::disks::sandbox_disk::Disk;
use crate::error::{Context, HostError, Result};
use crate::state::limits::count_start_slots;

/// The time between two looks at the free space during a long deletion.
const SPACE_POLL: Duration = Duration::from_millis(500);

/// A deletion takes less time than a start, so one thread serves so many starts at a time.
const SLOTS_PER_THREAD: usize = 4;

/// Open roots of file systems. Closing them does the slow part of their unmounts.
pub(crate) type HeldMounts = Vec<OwnedFd>;

fn delete_directory(path: &Path, mounts: HeldMounts) {
    drop(mounts);
    // Not every directory has a disk.
    let _ = Disk::new(path).free_space();
    if let Err(e) = remove_tree(path) {
        tracing::warn!(
            path = %path.display(), error = %e,
            "cannot delete removed files, the next start tries again"
        );
    }
}

/// Deletes directories of one file system in the background.
pub struct Trash {
    dir: PathBuf,
    deletions: mpsc::Sender<(PathBuf, HeldMounts)>,
    /// The number of directories that are still to be deleted.
    waiting: watch::Sender<usize>,
}

impl Trash {
    /// Opens the trash at `dir`, and continues to delete what an earlier daemon left there.
    pub fn open(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).context(format!("making {}", dir.display()))?;
        let (deletions, paths) = mpsc::channel::<(PathBuf, HeldMounts)>();
        let waiting = watch::Sender::new(0);
        let paths = Arc::new(Mutex::new(paths));
        for _ in 0..count_start_slots().div_ceil(SLOTS_PER_THREAD) {
            let (paths, done) = (paths.clone(), waiting.clone());
            // Use a thread: tokio would wait for a blocking task when the daemon stops.
            let thread = std::thread::Builder::new().name("tidepool-trash".into());
            let thread = thread.spawn(move || {
                let receive = || paths.lock().recv().ok();
                for (path, mounts) in std::iter::from_fn(receive) {
                    delete_directory(&path, mounts);
                    done.send_modify(|waiting| *waiting -= 1);
                }
            });
            thread.context("starting a thread that deletes files")?;
        }
        let trash = Self {
            dir,
            deletions,
            waiting,
        };
        let left = fs::read_dir(&trash.dir).context("reading the trash")?;
        for entry in left {
            trash.delete_later(entry.context("reading the trash")?.path(), Vec::new());
        }
        Ok(trash)
    }

    /// Unmounts the disk in a directory and moves the directory into the trash. Fine if it is
    /// absent.
    pub fn discard(&self, path: &Path) -> Result<()> {
        self.discard_held(path, Vec::new())
    }

    /// The same, and closes the mounts in the background.
    pub(super) fn discard_held(&self, path: &Path, mounts: HeldMounts) -> Result<()> {
        Disk::new(path).discard();
        let place = self.dir.join(hex::encode(rand::random::<[u8; 8]>()));
        match fs::rename(path, &place) {
            Ok(()) => self.delete_later(place, mounts),
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            // The disk may be too full for the new name, or `path` may be on another file system.
            Err(_) => remove_tree(path)?,
        }
        Ok(())
    }

    /// Waits until `bytes` are free on the file system, or until nothing is left to delete.
    pub async fn wait_for_space(&self, bytes: u64) {
        let mut waiting = self.waiting.subscribe();
        while *waiting.borrow_and_update() > 0 && self.free_bytes() < bytes {
            let _ = tokio::time::timeout(SPACE_POLL, waiting.changed()).await;
        }
    }

    fn delete_later(&self, path: PathBuf, mounts: HeldMounts) {
        self.waiting.send_modify(|waiting| *waiting += 1);
        // Cannot fail: the threads run until this sender is dropped.
        let _ = self.deletions.send((path, mounts));
    }

    fn free_bytes(&self) -> u64 {
        statvfs(&self.dir).map_or(0, |fs| fs.f_bavail.saturating_mul(fs.f_frsize))
    }
}

/// Removes a directory with its disk and immutable files. Fine if it is absent.
///
/// Fails if anything else is mounted in it.
pub fn remove_tree(path: &Path) -> Result<()> {
    Disk::new(path).discard();
    tidepool_fs::restore::remove_tree(path).map_err(HostError::caused_by)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn discarded_directories_are_deleted_also_those_of_an_earlier_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let (trash, old) = (dir.path().join("trash"), dir.path().join("old"));
        fs::create_dir_all(trash.join("left/by/a/daemon")).unwrap();
        fs::create_dir_all(old.join("files")).unwrap();
        let opened = Trash::open(trash.clone()).unwrap();
        opened.discard(&old).unwrap();
        assert!(!old.exists());
        opened.discard(&old).unwrap();
        opened.wait_for_space(u64::MAX).await;
        assert_eq!(fs::read_dir(&trash).unwrap().count(), 0);
    }
}
