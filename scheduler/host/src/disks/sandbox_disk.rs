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

use rustix::fs::{AtFlags, CWD, statvfs};
use rustix::mount::UnmountFlags;

use crate::disks::detached_mount::{DetachedMount, name_descriptor};
use crate::disks::empty_disks::{BLOCK, write_empty_disk};
use crate::disks::loop_device::LoopDevice;
use crate::disks::sparse_copy::copy_sparse;
use crate::error::{Context, Result};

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
}

/// An empty disk that is mounted, but in no directory yet.
pub(super) struct UnplacedDisk {
    image: File,
    mount: DetachedMount,
}

impl UnplacedDisk {
    /// Makes a disk in an empty file without a name.
    pub(super) fn create(image: File, limit: u64) -> Result<Self> {
        write_empty_disk(&image, choose_size(limit))?;
        let mount = mount_detached(&image).context("mounting a disk")?;
        Ok(Self { image, mount })
    }
}

fn choose_size(limit: u64) -> u64 {
    limit.saturating_add(limit / 16 + SPARE_BYTES)
}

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
            image: dir.join("disk.img"),
            root: dir.join("disk"),
        }
    }

    /// Makes and mounts a disk that can hold `limit` bytes, unless there is one.
    pub fn create(&self, limit: u64) -> Result<()> {
        if self.is_mounted() {
            return Ok(());
        }
        let failed = || format!("making the disk {}", self.image.display());
        // A disk that is being unmounted may still write to the old file.
        let _ = fs::remove_file(&self.image);
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let image = options.open(&self.image).context(failed())?;
        write_empty_disk(&image, choose_size(limit))?;
        self.mount_image(limit)
    }

    /// Copies the disk into a file without a name. Nothing may write to it meanwhile.
    pub(crate) fn copy_image(&self) -> io::Result<File> {
        rustix::fs::syncfs(File::open(&self.root)?)?;
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        let dir = self.image.parent().ok_or(io::ErrorKind::NotFound)?;
        let copy = options.custom_flags(libc::O_TMPFILE).open(dir)?;
        copy_sparse(&File::open(&self.image)?, &copy)?;
        Ok(copy)
    }

    /// Makes and mounts this disk as a clone of a copy, whose limit was `limit`.
    pub(crate) fn clone_image(&self, copy: &File, limit: u64) -> Result<()> {
        let clone = || {
            let mut options = File::options();
            options.write(true).create_new(true).mode(0o600);
            // Opened anew, so that each clone reads at a position of its own.
            copy_sparse(
                &File::open(name_descriptor(copy))?,
                &options.open(&self.image)?,
            )
        };
        clone().context(format!("cloning a disk to {}", self.image.display()))?;
        self.mount_image(0)?;
        let cannot_limit = || format!("limiting the disk {}", self.image.display());
        let used = self
            .read_usage()
            .context(cannot_limit())?
            .map_or(0, |usage| usage.used);
        self.set_room(limit.saturating_sub(used))
            .context(cannot_limit())
    }

    /// Mounts a disk whose sparse file is in place, and lets programs fill `room` more bytes.
    pub(crate) fn mount_image(&self, room: u64) -> Result<()> {
        let failed = || format!("mounting the disk {}", self.image.display());
        let image = File::options().read(true).write(true).open(&self.image);
        let mount = mount_detached(&image.context(failed())?).context(failed())?;
        self.attach(mount, room).context(failed())
    }

    /// Makes an unplaced disk this one, which must not be mounted.
    pub(super) fn place(&self, disk: UnplacedDisk, limit: u64) -> io::Result<()> {
        let _ = fs::remove_file(&self.image);
        rustix::fs::linkat(&disk.image, "", CWD, &self.image, AtFlags::EMPTY_PATH)?;
        self.attach(disk.mount, limit)
    }

    fn attach(&self, mount: DetachedMount, room: u64) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        mount.attach(&self.root)?;
        // The spare space is not for programs.
        self.set_room(room)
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

    /// Unmounts the disk, if it is mounted. Its files are lost.
    pub fn discard(&self) {
        while self.is_mounted() {
            if let Ok(root) = File::open(&self.root) {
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
        let stat = statvfs(&self.root)?;
        let image = fs::metadata(&self.image)?;
        Ok(Some(DiskUsage {
            // The inverse of the size that `choose_size` returns.
            limit: image.len().saturating_sub(SPARE_BYTES) / 17 * 16,
            used: (stat.f_blocks - stat.f_bfree) * stat.f_frsize,
            allocated: image.blocks() * 512,
            room: stat.f_bavail * stat.f_frsize,
        }))
    }

    /// Lets programs fill `room` more bytes. Beyond that they see a full disk.
    pub fn set_room(&self, room: u64) -> io::Result<()> {
        let stat = statvfs(&self.root)?;
        // Programs cannot use ext4's reserved clusters, so reserve all free blocks beyond `room`.
        let reserved = stat.f_bfree.saturating_sub(room / BLOCK);
        let setting = self.find_settings()?.join("reserved_clusters");
        fs::write(setting, reserved.to_string())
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

    /// Finds the setting that chooses the number of the next new inode.
    pub fn find_inode_goal(&self) -> io::Result<PathBuf> {
        Ok(self.find_settings()?.join("inode_goal"))
    }

    /// Finds the directory with the kernel's settings of this file system.
    fn find_settings(&self) -> io::Result<PathBuf> {
        let device = fs::metadata(&self.root)?.dev();
        let (major, minor) = (libc::major(device), libc::minor(device));
        let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}"))?;
        Ok(Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default()))
    }

    /// Gives the space of deleted files back to the host.
    pub fn trim(&self) -> io::Result<()> {
        let root = File::open(&self.root)?;
        // `struct fstrim_range`: start, length, and the least length of a range worth it.
        let mut range: [u64; 3] = [0, u64::MAX, 1 << 16];
        // SAFETY: the kernel reads and writes a structure of this size, which outlives the call.
        match unsafe { libc::ioctl(root.as_raw_fd(), TRIM as _, &raw mut range) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
