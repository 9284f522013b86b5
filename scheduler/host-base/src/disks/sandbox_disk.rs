//! The disk of one sandbox: an ext4 of limited size in a sparse file. `SandboxDir` and large dumps
//! have one; `free_space.rs` sets the room of sandboxes.
//!
//! It holds the sandbox's upper layer, so a sandbox can fill only its own disk. It needs no journal
//! and no syncs: after a crash of the host, sandboxes are restored from the store. See
//! `docs/design/46-sandbox-disks.md`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, fstatvfs};
use rustix::mount::UnmountFlags;
use tidepool_fs::ext4::{BaseFile, Geometry, Layout};

use crate::disks::detached_mount::DetachedMount;
use crate::disks::loop_device::LoopDevice;
use crate::error::{Context, HostError, Result};

/// The block size of disks.
pub(crate) const BLOCK: u64 = 4096;
/// The sparse file. For a served disk it holds only the sectors that were written.
pub(crate) const IMAGE: &str = "disk.img";
/// A hard link to the base of a served disk. The daemon removes it to end all waits for contents.
pub(crate) const BASE: &str = "disk.base";
/// Leads to the loop device of a served image, which has no mount in its directory.
pub(crate) const DEVICE_LINK: &str = "device";
/// Begins the name of a link to the server that shows the image of one container.
pub(super) const IMAGE_LINK_PREFIX: &str = "image-server.";
/// Even a full disk begins with this room, for the directories of the overlay.
const LEAST_ROOM: u64 = 64 << 10;
/// A disk exceeds its limit by this plus a sixteenth of the limit. The extra room holds ext4's own
/// tables, and lets the files of a full disk fit on a new disk.
const SPARE_BYTES: u64 = 32 << 20;
/// The inodes that programs leave to the next restore, for the overlay and for repairs.
const RESERVED_INODES: usize = 32;
/// `FS_IOC_SHUTDOWN` and its argument: what was not written yet is dropped.
const SHUTDOWN: u32 = 0x8004_587D;
const NO_FLUSH: u32 = 2;
/// `FITRIM`.
const TRIM: u32 = 0xC018_5879;

/// The disk in a directory: its sparse file (`image`) and its mount point (`root`).
#[derive(Debug, Clone)]
pub struct Disk {
    image: PathBuf,
    root: PathBuf,
}

/// The use of a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// The limit with which the disk was created.
    pub limit: u64,
    /// The space that ext4 counts as used, including data that is still in the page cache.
    pub used: u64,
    /// The space that the image takes on the host.
    pub allocated: u64,
    /// The space that programs can still fill.
    pub room: u64,
    /// The part of `used` that is only in the page cache. Known only for a served disk.
    pub delayed: u64,
    /// The space that a served disk began with. It lies in the base, and not in the image.
    pub base: u64,
    /// The number of disks that have that base.
    pub sharers: u64,
}

/// An empty disk that is mounted, but in no directory yet.
pub(super) struct UnplacedDisk {
    image: File,
    mount: DetachedMount,
}

impl UnplacedDisk {
    /// Makes a disk in an empty file without a name.
    pub(super) fn create(image: File, limit: u64) -> Result<Self> {
        image.set_len(choose_size(limit)).context("sizing a disk")?;
        write_empty_disk(&image, limit)?;
        let mount = mount_detached(&image).context("mounting a disk")?;
        Ok(Self { image, mount })
    }
}

pub(crate) fn choose_size(limit: u64) -> u64 {
    limit.saturating_add(limit / 16 + SPARE_BYTES)
}

pub(super) fn choose_geometry(limit: u64) -> Result<Geometry> {
    Geometry::new(choose_size(limit)).ok_or_else(|| {
        HostError::invalid(format!(
            "a disk of {limit} bytes is too large: with its spare space, it may have 15 TiB"
        ))
    })
}

pub(crate) fn write_empty_disk(image: &File, limit: u64) -> Result<()> {
    let layout = Layout::empty(choose_geometry(limit)?).map_err(HostError::caused_by)?;
    layout
        .write_metadata(image)
        .context("writing an empty disk")
}

/// Returns the directory with the settings and counters of the ext4 on a device.
pub(super) fn locate_settings(device: &Path) -> PathBuf {
    Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default())
}

#[tracing::instrument(level = "debug", skip_all)]
fn mount_detached(image: &File) -> io::Result<DetachedMount> {
    let device = LoopDevice::attach(image)?;
    let source = device.path.to_string_lossy();
    let options = [
        ("source", &*source),
        ("noinit_itable", ""),
        ("nobarrier", ""),
    ];
    DetachedMount::new("ext4", &options)
}

impl Disk {
    /// Names the disk in `dir`, which may be absent.
    pub fn new(dir: &Path) -> Self {
        Self {
            image: dir.join(IMAGE),
            root: dir.join("disk"),
        }
    }

    /// Makes and mounts a disk that can hold `limit` bytes, unless there is one.
    pub fn create(&self, limit: u64) -> Result<()> {
        if self.is_mounted() {
            return Ok(());
        }
        let image = self.create_image(limit)?;
        write_empty_disk(&image, limit)?;
        self.mount_image(&image, limit)
    }

    /// Makes its sparse file anew, with nothing but zeros.
    pub(super) fn create_image(&self, limit: u64) -> Result<File> {
        let failed = || format!("making the disk {}", self.image.display());
        // A disk that is being unmounted may still write to the old file.
        let _ = fs::remove_file(&self.image);
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(0o600);
        let image = options.open(&self.image).context(failed())?;
        image.set_len(choose_size(limit)).context(failed())?;
        Ok(image)
    }

    /// Mounts its sparse file, or the file of its server.
    pub(super) fn mount_image(&self, image: &File, limit: u64) -> Result<()> {
        let mounted = mount_detached(image).and_then(|mount| self.attach(mount, limit));
        mounted.context(format!("mounting the disk {}", self.image.display()))
    }

    /// Makes an unplaced disk this one, which must not be mounted.
    pub(super) fn place(&self, disk: UnplacedDisk, limit: u64) -> io::Result<()> {
        let _ = fs::remove_file(&self.image);
        rustix::fs::linkat(&disk.image, "", CWD, &self.image, AtFlags::EMPTY_PATH)?;
        self.attach(disk.mount, limit)
    }

    fn attach(&self, mount: DetachedMount, limit: u64) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        mount.attach(&self.root)?;
        let used = self.read_usage()?.map_or(0, |usage| usage.used);
        // The spare space is not for programs.
        self.set_room(limit.saturating_sub(used).max(LEAST_ROOM))
    }

    /// The directory at which it is mounted.
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn is_mounted(&self) -> bool {
        let device = |path: &Path| fs::symlink_metadata(path).map(|m| m.dev()).ok();
        let inside = device(&self.root);
        inside.is_some() && inside != self.root.parent().and_then(device)
    }

    /// Opens the mounted disk. Whatever changes a file system goes through this file: the disk can
    /// be unmounted at any time, and then its path leads to the file system of the host.
    fn open_root(&self) -> io::Result<File> {
        let root = File::open(&self.root)?;
        let outside = fs::metadata(self.root.parent().unwrap_or(&self.root))?;
        if root.metadata()?.dev() == outside.dev() {
            return Err(io::Error::other("it is not mounted"));
        }
        Ok(root)
    }

    /// Unmounts the disk, if it is mounted. Its files are lost.
    pub fn discard(&self) {
        while self.is_mounted() {
            if let Ok(root) = self.open_root() {
                let mode = NO_FLUSH;
                // SAFETY: the kernel reads a number, which outlives the call.
                unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN as _, &raw const mode) };
            }
            let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
            if let Err(e) = rustix::mount::unmount(&self.root, flags) {
                tracing::warn!(disk = %self.root.display(), error = %e, "cannot unmount a disk");
                return;
            }
        }
    }

    /// Frees the space of a discarded disk at once. A mere deletion frees it only when the loop
    /// device lets go of the file.
    pub(super) fn free_space(&self) -> io::Result<()> {
        let image = fs::symlink_metadata(&self.image)?;
        if image.is_file() && image.nlink() == 1 && !self.is_mounted() {
            File::options().write(true).open(&self.image)?.set_len(0)?;
        }
        Ok(())
    }

    /// Reads how much is in use. None if the disk is not mounted.
    pub fn read_usage(&self) -> io::Result<Option<DiskUsage>> {
        if !self.is_mounted() {
            return Ok(None);
        }
        let root = match self.open_root() {
            Err(_) if !self.is_mounted() => return Ok(None),
            root => root?,
        };
        let (stat, image) = (fstatvfs(&root)?, fs::metadata(&self.image)?);
        let mut usage = DiskUsage {
            // The inverse of the size that `choose_size` returns.
            limit: image.len().saturating_sub(SPARE_BYTES) / 17 * 16,
            used: (stat.f_blocks - stat.f_bfree) * stat.f_frsize,
            allocated: image.blocks() * 512,
            room: stat.f_bavail * stat.f_frsize,
            delayed: 0,
            base: 0,
            sharers: 0,
        };
        let base = match File::open(self.image.with_file_name(BASE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Some(usage)),
            base => BaseFile::open(base?)?,
        };
        let settings = locate_settings(&Self::find_device_name(&root)?);
        let delayed = fs::read_to_string(settings.join("delayed_allocation_blocks"))?;
        usage.delayed = delayed.trim().parse::<u64>().map_err(io::Error::other)? * BLOCK;
        (usage.base, usage.sharers) = (base.count_file_bytes(), base.file().metadata()?.nlink());
        Ok(Some(usage))
    }

    /// Lets programs fill `room` more bytes. Beyond that they see a full disk.
    pub fn set_room(&self, room: u64) -> io::Result<()> {
        // While it is open, no other disk gets its loop device.
        let root = self.open_root()?;
        let stat = fstatvfs(&root)?;
        // Programs cannot use ext4's reserved clusters, so reserve all free blocks beyond `room`.
        let reserved = stat.f_bfree.saturating_sub(room / BLOCK);
        let settings = locate_settings(&Self::find_device_name(&root)?);
        fs::write(settings.join("reserved_clusters"), reserved.to_string())
    }

    /// Takes spare inodes away from programs, by empty files beside the upper. Call it after the
    /// start of a sandbox, and before its programs run.
    pub(crate) fn reserve_inodes(&self) -> Result<()> {
        let create = |n| File::create(self.root.join(format!("reserved-{n}"))).map(drop);
        match (0..RESERVED_INODES).try_for_each(create) {
            Err(e) if e.kind() == io::ErrorKind::StorageFull => Ok(()),
            created => created.context(format!("reserving inodes on {}", self.root.display())),
        }
    }

    /// Finds its loop device.
    pub(crate) fn find_device(&self) -> io::Result<PathBuf> {
        Ok(Path::new("/dev").join(Self::find_device_name(&self.open_root()?)?))
    }

    fn find_device_name(root: &File) -> io::Result<PathBuf> {
        let device = root.metadata()?.dev();
        let (major, minor) = (libc::major(device), libc::minor(device));
        let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}"))?;
        Ok(device.file_name().unwrap_or_default().into())
    }

    /// Gives the space of deleted files back to the host.
    pub fn trim(&self) -> io::Result<()> {
        let root = self.open_root()?;
        // `struct fstrim_range`: start, length, and the least length of a range worth it.
        let mut range: [u64; 3] = [0, u64::MAX, 1 << 16];
        // SAFETY: the kernel reads and writes a structure of this size, which outlives the call.
        match unsafe { libc::ioctl(root.as_raw_fd(), TRIM as _, &raw mut range) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_disk_does_not_reach_the_file_system_below() {
        // On a tmpfs, a failure of this test harms nothing.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let disk = Disk::new(dir.path());
        fs::create_dir(disk.root()).unwrap();
        for result in [disk.set_room(0), disk.trim(), disk.find_device().map(drop)] {
            assert_eq!(result.unwrap_err().to_string(), "it is not mounted");
        }
        assert_eq!(disk.read_usage().unwrap(), None);
    }
}
