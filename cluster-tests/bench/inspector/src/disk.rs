//! A new ext4 in memory for each measurement. It holds the layers of a `BenchSandbox`.
//!
//! The state of the host's file system would influence a workload more than any probe. An ext4
//! without a journal, for example, does not reuse a freed inode for minutes and skips all of them
//! at each new file, so creating files again takes over ten times as long. A real disk also needs
//! kernel threads on the workload's processor.
//!
//! The file system ends with the process: its bytes are in an anonymous file, the loop device is
//! released with the last mount, and all mounts are in a private namespace.

use std::fs::{File, OpenOptions};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount,
};
use tempfile::TempDir;
use tidepool_inspector::check_ext4;

const LOOP_CTL_GET_FREE: libc::c_ulong = 0x4c82;
const LOOP_CONFIGURE: libc::c_ulong = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Another process may take a free loop device first.
const MAX_ATTEMPTS: u32 = 10;
const DISK_BYTES: u64 = 4 << 30;
/// Inodes in addition to those that the caller requests.
const SPARE_INODES: u64 = 100_000;

/// Enters a private mount namespace. Must run before the first thread starts.
pub(crate) fn unshare_mounts() -> Result<()> {
    // SAFETY: no pointers; the caller has one thread.
    let unshared = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    ensure!(
        unshared == 0,
        "a mount namespace (is this root?): {}",
        std::io::Error::last_os_error()
    );
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    Ok(mount_change("/", private)?)
}

/// A mounted file system. Dropping it unmounts and deletes it.
#[derive(Debug)]
pub(crate) struct BenchDisk {
    at: TempDir,
    device: PathBuf,
}

impl BenchDisk {
    /// Creates and mounts a file system with `files + SPARE_INODES` inodes, so 0 suits most uses.
    pub(crate) fn create(files: u64) -> Result<Self> {
        let at = tempfile::Builder::new()
            .prefix("tp-inspector-bench-")
            .tempdir_in(std::env::temp_dir())?;
        let (device, open_device) = create_device()?;
        let made = Command::new("mkfs.ext4")
            .args(["-q", "-F", "-O", "has_journal", "-J", "size=256", "-N"])
            .arg((SPARE_INODES + files).to_string())
            // Leave no lazy initialisation to kernel threads.
            .args(["-E", "lazy_itable_init=0,lazy_journal_init=0,nodiscard"])
            .arg(&device)
            .stdout(Stdio::null())
            .status()
            .context("mkfs.ext4")?;
        ensure!(made.success(), "mkfs.ext4: {made}");
        mount(&device, at.path(), "ext4", MountFlags::NOATIME, None)
            .with_context(|| format!("mounting {}", device.display()))?;
        drop(open_device);
        let disk = Self { at, device };
        check_ext4(disk.path()).map_err(anyhow::Error::msg)?;
        Ok(disk)
    }

    pub(crate) fn path(&self) -> &Path {
        self.at.path()
    }

    /// Writes all dirty data, so that it does not disturb the next measurement.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(File::open(self.path())?)?)
    }
}

impl AsRef<Path> for BenchDisk {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}

impl Drop for BenchDisk {
    fn drop(&mut self) {
        if let Err(e) = unmount(self.path(), UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {e}", self.device.display());
        }
    }
}

/// The kernel's `struct loop_info64`.
#[repr(C)]
struct LoopInfo {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    names: [u8; 64 + 64 + 32],
    init: [u64; 2],
}

/// The kernel's `struct loop_config`.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

/// Creates a block device in memory that exists while it is open or mounted.
fn create_device() -> Result<(PathBuf, File)> {
    let image: OwnedFd = memfd_create("tp-inspector-bench", MemfdFlags::CLOEXEC)?;
    ftruncate(&image, DISK_BYTES)?;
    let open = |path: &Path| OpenOptions::new().read(true).write(true).open(path);
    let control = open(Path::new("/dev/loop-control")).context("/dev/loop-control")?;
    for _ in 0..MAX_ATTEMPTS {
        // SAFETY: no pointers.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        ensure!(
            number >= 0,
            "a loop device: {}",
            std::io::Error::last_os_error()
        );
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = open(&path).with_context(|| format!("{}", path.display()))?;
        // SAFETY: all fields are numbers, for which zero is valid.
        let mut config: LoopConfig = unsafe { std::mem::zeroed() };
        config.fd = image.as_raw_fd().cast_unsigned();
        config.block_size = 4096;
        config.info.flags = LO_FLAGS_AUTOCLEAR;
        // SAFETY: the kernel reads the structure, which outlives the call.
        let done = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) };
        let error = std::io::Error::last_os_error();
        match (done, error.raw_os_error()) {
            (0, _) => return Ok((path, device)),
            (_, Some(libc::EBUSY)) => {}
            _ => bail!("{}: {error}", path.display()),
        }
    }
    bail!("no loop device is free")
}
