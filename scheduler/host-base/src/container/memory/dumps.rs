//! Directories for process images. `frozen.rs` dumps into them, and `staging.rs`
//! fetches into them.
//!
//! Images lie in memory, outside the limits of their sandbox. So each directory has a size, and
//! together they stay within a budget. Small dumps have their own part of it, so large ones do not
//! delay them. Images that exceed the part for large dumps go to the disk. Fetched images stay for
//! a while after their use, unless others need their memory.

use std::any::Any;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::mount::{MountFlags, UnmountFlags};
use tidepool_basics::tasks;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::groups::MAX_SERVICES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::disks::failures::probe_disk;
use crate::disks::free_space::{DiskSpace, Promise};
use crate::disks::sandbox_disk::Disk;
use crate::error::{Context, HostError, Result};
use crate::state::state_dir::StagingDir;

/// The part of the budget that only small dumps use: a fifth.
const SMALL_SHARE: u64 = 5;
/// A dump is small if this many of its size fit into the part for small dumps.
const SMALL_DUMPS: u64 = 8;
/// The most by which the directories of a group exceed its images: each has room of its own.
const GROUP_ROUNDING: u64 = MAX_SERVICES as u64 * (2 << 20);
/// How long a dump or restore waits for others.
const WAIT_TIME: Duration = Duration::from_secs(120);
/// The same while the sandbox is frozen.
const FROZEN_WAIT_TIME: Duration = Duration::from_secs(5);
/// How long images stay after their last use began, and how many stay at most.
const KEEP_TIME: Duration = Duration::from_secs(30);
const MAX_KEPT: usize = 16;
/// The time between two evictions while something waits for memory.
const EVICT_AGAIN: Duration = Duration::from_millis(50);

/// Something that holds a [`DumpDir`].
type Kept = Arc<dyn Any + Send + Sync>;

/// Makes directories for process images, within a budget.
#[derive(Debug)]
pub(crate) struct Dumps {
    /// The memory-backed directory that holds all of them.
    dir: PathBuf,
    /// Holds images that are too large for memory.
    disks: PathBuf,
    space: Arc<DiskSpace>,
    small: Budget,
    large: Budget,
    /// With the time of the last use, the oldest first.
    kept: Mutex<Vec<(Instant, Kept)>>,
}

/// Limits dumps of one kind.
#[derive(Debug)]
struct Budget {
    /// In MiB.
    size: u64,
    /// One permit for each MiB.
    memory: Arc<Semaphore>,
}

impl Budget {
    fn new(bytes: u64) -> Self {
        let size = (bytes >> 20).min(u64::from(u32::MAX));
        Self {
            size,
            memory: Arc::new(Semaphore::new(size as usize)),
        }
    }
}

/// A directory of process images, removed when dropped.
#[derive(Debug)]
pub(crate) struct DumpDir {
    place: Place,
    /// In MiB.
    size: u64,
    /// The directory counts against the budget of small dumps.
    pub(crate) is_small: bool,
}

#[derive(Debug)]
enum Place {
    /// A file system in memory, as large as what is reserved.
    Memory(
        PathBuf,
        #[expect(dead_code, reason = "held")] OwnedSemaphorePermit,
    ),
    Disk(StagingDir, #[expect(dead_code, reason = "held")] Promise),
}

impl Dumps {
    /// Plans directories below `dir` for `budget` bytes, and for larger images below `disks`.
    pub(crate) fn new(dir: PathBuf, budget: u64, disks: PathBuf, space: Arc<DiskSpace>) -> Self {
        Self {
            dir,
            disks,
            space,
            small: Budget::new(budget / SMALL_SHARE),
            large: Budget::new(budget - budget / SMALL_SHARE),
            kept: Mutex::default(),
        }
    }

    /// Keeps images alive for further restores.
    pub(crate) fn keep_for_reuse(&self, images: Kept) {
        let mut kept = self.kept.lock();
        kept.retain(|(_, other)| !Arc::ptr_eq(other, &images));
        kept.push((Instant::now(), images));
        let surplus = kept.len().saturating_sub(MAX_KEPT);
        kept.drain(..surplus);
    }

    /// Lets go of the images that were not used lately; of all if the disk is short of space.
    pub(crate) fn evict_unused(&self) {
        let is_short = self.space.is_short().unwrap_or(true);
        let mut kept = self.kept.lock();
        let old = kept.partition_point(|(used, _)| is_short || used.elapsed() > KEEP_TIME);
        let evicted = Vec::from_iter(kept.drain(..old));
        // Unmounting takes time.
        drop(kept);
        drop(evicted);
    }

    pub(crate) fn evict_all(&self) {
        drop(std::mem::take(&mut *self.kept.lock()));
    }

    /// Makes the empty directory that holds all images.
    ///
    /// Images of an earlier daemon belong to captures and restores that it never finished.
    pub(crate) fn clear(&self) -> Result<()> {
        let clearing = || format!("clearing {}", self.dir.display());
        // The parent is shared, so another user may have put a file or link at this path.
        let _ = fs::remove_file(&self.dir);
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            unmount(&entry.path());
        }
        match fs::remove_dir_all(&self.dir) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(e).context(clearing());
            }
            _ => {}
        }
        // Other users can write to the parent and guess the name, so the directory must be new and
        // private.
        create_private_dir(&self.dir)
    }

    /// Removes the directory that holds all images, if it is empty.
    pub(crate) fn close(&self) {
        self.evict_all();
        let _ = fs::remove_dir(&self.dir);
    }

    /// Makes a directory for images of at most `bytes`, once there is memory for them.
    ///
    /// # Errors
    /// Unavailable if other dumps keep the memory for too long, or the disk lacks space.
    pub(crate) async fn make_dir(&self, bytes: u64) -> Result<DumpDir> {
        self.make_dir_within(WAIT_TIME, bytes, bytes).await
    }

    /// As [`Self::make_dir`], for a member. Several members, whose images have `all_bytes`
    /// together, use one part of the budget in which they fit, so that none waits for another.
    pub(crate) async fn make_dir_among(
        &self,
        bytes: u64,
        all_bytes: Option<u64>,
        is_frozen: bool,
    ) -> Result<DumpDir> {
        let wait_time = if is_frozen {
            FROZEN_WAIT_TIME
        } else {
            WAIT_TIME
        };
        let all_bytes = all_bytes.map_or(bytes, |all| bytes.max(all + GROUP_ROUNDING));
        self.make_dir_within(wait_time, bytes, all_bytes).await
    }

    /// Replaces an empty directory that turned out too small for images of `bytes`.
    pub(crate) async fn ensure_size(&self, dir: DumpDir, bytes: u64) -> Result<DumpDir> {
        if bytes <= dir.size << 20 {
            return Ok(dir);
        }
        // Free the old directory first: old and new may not fit at once.
        drop(dir);
        self.make_dir_within(FROZEN_WAIT_TIME, bytes, bytes).await
    }

    async fn make_dir_within(
        &self,
        wait_time: Duration,
        bytes: u64,
        all_bytes: u64,
    ) -> Result<DumpDir> {
        let [size, all] = [bytes, all_bytes].map(|bytes| bytes.div_ceil(1 << 20).max(1));
        let is_small = all <= self.small.size / SMALL_DUMPS;
        let place = if is_small || all <= self.large.size {
            let reserved = self.reserve(size, is_small, wait_time).await?;
            self.make_memory_dir(size, reserved)?
        } else {
            self.make_disk_dir(size << 20).await?
        };
        Ok(DumpDir {
            place,
            size,
            is_small,
        })
    }

    fn make_memory_dir(&self, size: u64, reserved: OwnedSemaphorePermit) -> Result<Place> {
        let path = self.dir.join(hex::encode(rand::random::<[u8; 8]>()));
        create_private_dir(&path)?;
        let options = std::ffi::CString::new(format!("size={size}m,mode=0700"))
            .expect("the options have no zero byte");
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        let mounted =
            rustix::mount::mount("tmpfs", &path, "tmpfs", flags, Some(options.as_c_str()));
        // From now on, a failure removes the directory.
        let place = Place::Memory(path.clone(), reserved);
        mounted.context(format!("mounting memory at {}", path.display()))?;
        Ok(place)
    }

    /// Waits until other dumps leave `size` MiB of the budget.
    async fn reserve(
        &self,
        size: u64,
        is_small: bool,
        wait_time: Duration,
    ) -> Result<OwnedSemaphorePermit> {
        let budget = self.choose_budget(is_small);
        let memory = budget.memory.clone().acquire_many_owned(size as u32);
        let evict = async {
            loop {
                self.evict_all();
                tokio::time::sleep(EVICT_AGAIN).await;
            }
        };
        let memory = async {
            tokio::select! {
                biased;
                reserved = memory => reserved,
                () = evict => unreachable!("it never ends"),
            }
        };
        match tokio::time::timeout(wait_time, memory).await {
            Ok(reserved) => {
                reserved.map_err(|_| HostError::failed("tidepool-host is shutting down"))
            }
            Err(_) => Err(HostError::new(
                ErrorKind::Unavailable,
                format!(
                    "process images of {size} MiB found no memory within {} s: others use the {} \
                     MiB there are; try again, or start tidepool-host with more --dump-memory",
                    wait_time.as_secs(),
                    budget.size
                ),
            )),
        }
    }

    async fn make_disk_dir(&self, bytes: u64) -> Result<Place> {
        let promise = self.space.promise(bytes, "a process image")?;
        let dir = StagingDir::create(&self.disks, "dump.")?;
        let disk = Disk::new(dir.path());
        tracing::info!(
            bytes,
            "process images are too large for memory, using the disk"
        );
        tasks::spawn_blocking(move || disk.create(bytes)).await??;
        Ok(Place::Disk(dir, promise))
    }

    fn choose_budget(&self, is_small: bool) -> &Budget {
        if is_small { &self.small } else { &self.large }
    }
}

impl DumpDir {
    /// The directory for the images. It may not exist yet.
    pub(crate) fn path(&self) -> PathBuf {
        match &self.place {
            Place::Memory(path, _) => path.join("images"),
            Place::Disk(dir, _) => Disk::new(dir.path()).root().join("images"),
        }
    }

    /// Fails if the images lie on a disk that has lost writes. Call it after reading them.
    pub(crate) fn probe(&self) -> Result<()> {
        match &self.place {
            Place::Memory(..) => Ok(()),
            Place::Disk(dir, _) => probe_disk(dir.path(), "a process image"),
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Self::Memory(path, _) = self {
            unmount(path);
            if let Err(e) = fs::remove_dir(&*path) {
                tracing::warn!(
                    path = %path.display(), error = %e,
                    "process images are left behind"
                );
            }
        }
    }
}

/// Unmounts a directory of images. Fine if nothing is mounted there.
fn unmount(path: &Path) {
    let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    let _ = rustix::mount::unmount(path, flags);
}

/// Makes a directory that only this user may enter. Fails if there is one.
fn create_private_dir(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let made = fs::DirBuilder::new().mode(0o700).create(path);
    made.context(format!("making {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(budget: u64) -> Dumps {
        let dir = Path::new("/nonexistent");
        let space = Arc::new(DiskSpace::new(dir, 0));
        Dumps::new(dir.into(), budget, dir.into(), space)
    }

    #[tokio::test]
    async fn dump_beyond_the_budget_waits_for_others_and_small_ones_do_not() {
        let dumps = plan(1000 << 20);
        let reserve = |size, is_small| dumps.reserve(size, is_small, Duration::ZERO);
        let first = reserve(700, false).await.expect("there is room");
        let refused = reserve(700, false).await.expect_err("no room");
        assert_eq!(refused.kind, ErrorKind::Unavailable);
        assert!(refused.message.contains("--dump-memory"), "{refused}");
        let _small = reserve(20, true).await.expect("it has its own part");
        drop(first);
        let _second = reserve(700, false).await.expect("room again");
    }

    #[tokio::test]
    async fn kept_images_stay_until_their_memory_is_needed() {
        let dumps = plan(1000 << 20);
        let reserve = |size| dumps.reserve(size, false, WAIT_TIME);
        let images = Arc::new(reserve(700).await.expect("there is room"));
        let watched = Arc::downgrade(&images);
        dumps.keep_for_reuse(images);
        drop(reserve(100).await.expect("both fit"));
        assert_eq!(watched.strong_count(), 1);
        drop(reserve(700).await.expect("the kept images make room"));
        assert_eq!(watched.strong_count(), 0);
    }
}
