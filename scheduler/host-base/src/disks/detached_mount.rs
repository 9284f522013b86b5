//! Mounts that are in no directory. They need no cleaning up, even after a crash of the daemon.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};

/// A file system that stays mounted while this lives, or an overlay has it as a layer.
pub(crate) struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Mounts a file system of this kind. An option with an empty value is a flag.
    pub(crate) fn new(kind: &str, options: &[(&str, &str)]) -> io::Result<Self> {
        let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, value) in options {
            if value.is_empty() {
                fsconfig_set_flag(&context, *key)?;
            } else {
                fsconfig_set_string(&context, *key, *value)?;
            }
        }
        fsconfig_create(&context)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOATIME;
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        Ok(Self(mount))
    }

    /// Makes it an ordinary mount on a directory.
    pub(crate) fn attach(self, at: &Path) -> io::Result<()> {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        Ok(move_mount(&self.0, "", rustix::fs::CWD, at, flags)?)
    }

    /// Returns a path to its root.
    pub(crate) fn path(&self) -> PathBuf {
        name_descriptor(&self.0)
    }
}

/// Returns a short path to an open file or directory, which is valid while that is open.
pub(crate) fn name_descriptor(open: &impl AsRawFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), open.as_raw_fd()).into()
}
