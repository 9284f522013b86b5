//! Reads the mount table, unmounts, and removes directories without ever entering a mount.
//!
//! This crate cleans up stages, bundles and CRIU's directories with it. The table is long on a full
//! host, so a clean-up finds each mount at its own path.

use crate::error::{Context, Result, SandboxError};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat2, unlinkat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tidepool_scheduler_core::mountinfo;

/// Limit of unmounts at one path. Each removes one of the mounts that are stacked there.
const MAX_UNMOUNTS: usize = 16;

pub(crate) fn read_mount_table() -> Result<Vec<u8>> {
    fs::read("/proc/self/mountinfo").context(|| "cannot read the mount table".into())
}

/// Returns whether something is mounted at exactly this path.
fn is_mounted(path: &Path) -> Result<bool> {
    let table = read_mount_table()?;
    Ok(mountinfo::parse(&table).any(|mount| mount.path() == path))
}

/// Unmounts everything at a path, even if it is in use.
pub(crate) fn unmount_all(path: &Path) -> Result<()> {
    repeat_unmount(path, || {
        match rustix::mount::unmount(path, UnmountFlags::NOFOLLOW) {
            Ok(()) => Ok(()),
            Err(_) => detach(path),
        }
    })
}

/// As [`unmount_all`], but never waits for the end of a file system.
pub(crate) fn detach_all(path: &Path) -> Result<()> {
    repeat_unmount(path, || detach(path))
}

fn repeat_unmount(path: &Path, unmount: impl Fn() -> rustix::io::Result<()>) -> Result<()> {
    let what = format!("cannot unmount {}", path.display());
    for _ in 0..MAX_UNMOUNTS {
        match unmount() {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            // The path may lie on a disk that has failed.
            Err(_) if !is_mounted(path)? => return Ok(()),
            failed => return failed.context(|| what),
        }
    }
    let source = io::Error::other("another program keeps mounting there");
    Err(SandboxError::Io { what, source })
}

/// Takes the newest mount off a path, with all mounts below it.
fn detach(path: &Path) -> rustix::io::Result<()> {
    rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
}

/// Removes a directory tree if it exists, and unmounts everything in it.
///
/// A killed restore leaves mounts of the host's own cgroups there, whose files must not be removed.
pub(crate) fn remove_tree(dir: &Path) -> Result<()> {
    let cannot_remove = || format!("cannot remove {}", dir.display());
    let real = match fs::canonicalize(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.context(cannot_remove)?,
    };
    let (Some(above), Some(name)) = (real.parent(), real.file_name()) else {
        return Err(Errno::INVAL).context(cannot_remove);
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let above = rustix::fs::open(above, flags, Mode::empty()).context(cannot_remove)?;
    remove_entry(above.as_fd(), name).context(cannot_remove)
}

/// Removes a file, or a directory with everything in it, after the mounts that cover it.
fn remove_entry(above: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
    for _ in 0..MAX_UNMOUNTS {
        match remove_uncovered(above, name) {
            Err(covered @ (Errno::BUSY | Errno::XDEV)) => {
                // No symbolic link can lead this path elsewhere.
                let path = Path::new(&format!("/proc/self/fd/{}", above.as_raw_fd())).join(name);
                detach(&path).map_err(|_| covered)?;
            }
            done => return done,
        }
    }
    Err(Errno::BUSY)
}

/// Never enters a mount. A covered file gives `BUSY`, and a covered directory gives `XDEV`.
fn remove_uncovered(above: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
    match unlinkat(above, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        done => return done,
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let dir = openat2(above, name, flags, Mode::empty(), resolve)?;
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            remove_entry(dir.as_fd(), OsStr::from_bytes(name))?;
        }
    }
    unlinkat(above, name, AtFlags::REMOVEDIR)
}

/// Makes a directory in memory, for mounts and files that [`remove_scratch`] removes at once.
/// Each unmount of its own would wait for all CPUs.
pub(crate) fn create_scratch(dir: &Path) -> Result<()> {
    let cannot_create = || format!("cannot create {}", dir.display());
    fs::create_dir(dir).context(cannot_create)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("tmpfs", dir, "tmpfs", flags, Some(c"mode=755")).context(cannot_create)?;
    rustix::mount::mount_change(dir, MountPropagationFlags::PRIVATE).context(cannot_create)
}

pub(crate) fn remove_scratch(dir: &Path) -> Result<()> {
    detach(dir).context(|| format!("cannot unmount {}", dir.display()))?;
    fs::remove_dir(dir).context(|| format!("cannot remove {}", dir.display()))
}

/// Makes an empty directory in place of anything that was there.
pub(crate) fn recreate_dir(dir: &Path) -> Result<()> {
    remove_tree(dir)?;
    fs::create_dir(dir).context(|| format!("cannot create {}", dir.display()))
}
