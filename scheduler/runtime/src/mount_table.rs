//! Reads the mount table, unmounts, and removes directories without ever entering a mount.
//!
//! This crate cleans up stages, bundles and CRIU's directories with it.

use crate::error::{Context, Result, SandboxError};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat2, unlinkat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tidepool_scheduler_core::mountinfo;

/// Limit of unmounts at one path. Each removes one of the mounts that are stacked there.
const MAX_UNMOUNTS: usize = 16;

pub(crate) fn read_mount_table() -> Result<Vec<u8>> {
    fs::read("/proc/self/mountinfo").context(|| "cannot read the mount table".into())
}

/// Lists all mount points, oldest first.
fn read_mount_points() -> Result<Vec<PathBuf>> {
    let table = read_mount_table()?;
    Ok(mountinfo::parse(&table).map(|mount| mount.path()).collect())
}

/// Returns whether something is mounted at exactly this path.
pub(crate) fn is_mounted(path: &Path) -> Result<bool> {
    let points = read_mount_points()?;
    Ok(points.iter().any(|p| p.as_os_str() == path.as_os_str()))
}

/// Unmounts everything at a path, even if it is in use.
pub(crate) fn unmount_all(path: &Path) -> Result<()> {
    for _ in 0..MAX_UNMOUNTS {
        if !is_mounted(path)? {
            return Ok(());
        }
        if rustix::mount::unmount(path, UnmountFlags::NOFOLLOW).is_err() {
            unmount_lazily(path)?;
        }
    }
    Err(SandboxError::Io {
        what: format!("cannot unmount {}", path.display()),
        source: io::Error::other("another program keeps mounting there"),
    })
}

fn unmount_lazily(path: &Path) -> Result<()> {
    rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
        .context(|| format!("cannot unmount {}", path.display()))
}

/// Removes a directory tree if it exists, after unmounting everything below it.
///
/// A killed restore leaves mounts of the host's own cgroups there, whose files must not be removed.
pub(crate) fn remove_tree(dir: &Path) -> Result<()> {
    let cannot_remove = || format!("cannot remove {}", dir.display());
    let real = match fs::canonicalize(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.context(cannot_remove)?,
    };
    let points = read_mount_points()?;
    // The newest mount comes off first.
    for point in points.iter().rev().filter(|p| p.starts_with(&real)) {
        unmount_lazily(point)?;
    }
    let (Some(above), Some(name)) = (real.parent(), real.file_name()) else {
        return Err(Errno::INVAL).context(cannot_remove);
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let above = rustix::fs::open(above, flags, Mode::empty()).context(cannot_remove)?;
    remove_entry(above.as_fd(), name).context(cannot_remove)
}

/// Removes a file, or a directory with everything in it.
///
/// It never enters a mount: one may have appeared after the table was read.
fn remove_entry(above: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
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
    unmount_lazily(dir)?;
    fs::remove_dir(dir).context(|| format!("cannot remove {}", dir.display()))
}

/// Makes an empty directory in place of anything that was there.
pub(crate) fn recreate_dir(dir: &Path) -> Result<()> {
    remove_tree(dir)?;
    fs::create_dir(dir).context(|| format!("cannot create {}", dir.display()))
}
