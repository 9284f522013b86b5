//! The stage of a sandbox: a directory of the host with everything that its container mounts.
//!
//! Root inside the container is an ordinary user outside. It cannot reach the host's private
//! directories, and it owns only files that are mounted with mapped ids. So the host mounts
//! everything here first: see `docs/design/45-user-namespaces.md`.
//!
//! `Containers` fills the stage, and `oci_config` names its paths.

use super::device_number;
use crate::config::HostMount;
use crate::error::{Context, Result, SandboxError};
use crate::mount_table::remove_tree;
use crate::network::netns;
use crate::resources::id_range::IdRange;
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree,
};
use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// The paths of a stage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stage<'a>(pub(crate) &'a Path);

impl Stage<'_> {
    /// The root file system.
    pub(crate) fn root(self) -> PathBuf {
        self.0.join("root")
    }

    /// The init program.
    pub(crate) fn init(self) -> PathBuf {
        self.0.join("init")
    }

    /// The device number of the root file system.
    pub(crate) fn device(self) -> PathBuf {
        self.0.join("device")
    }

    /// The sysfs of the sandbox's network namespace.
    pub(crate) fn sys(self) -> PathBuf {
        self.0.join("sys")
    }

    /// The mount points for the hierarchies of cgroup version 1.
    pub(crate) fn cgroups(self) -> PathBuf {
        self.0.join("cgroups")
    }

    /// The files that show the sandbox its own size.
    pub(crate) fn own_size(self) -> PathBuf {
        self.0.join("own-size")
    }

    /// An empty directory, to cover others with.
    pub(crate) fn empty(self) -> PathBuf {
        self.0.join("empty")
    }

    /// The user namespace of a new container.
    pub(crate) fn user_namespace(self) -> PathBuf {
        self.0.join("user-namespace")
    }

    /// One of the user's host mounts.
    pub(crate) fn host_mount(self, index: usize) -> PathBuf {
        self.0.join(format!("mount-{index}"))
    }

    /// One of the directories that are mounted onto themselves.
    pub(crate) fn bound_dir(self, index: usize) -> PathBuf {
        self.0.join(format!("bound-{index}"))
    }

    /// Process images during a restore.
    pub(crate) fn images(self) -> PathBuf {
        self.0.join("images")
    }

    /// The layers of the root file system, until it is mounted.
    pub(super) fn layers(self) -> PathBuf {
        self.0.join("layers")
    }

    /// Creates the directory. Besides the host, only root inside may pass through it.
    pub(crate) fn create(self, ids: IdRange) -> Result<()> {
        // A machine that lost its power may still have the old one.
        self.remove()?;
        let cannot_create = || format!("cannot create {}", self.0.display());
        fs::create_dir_all(self.0).context(cannot_create)?;
        if let Some(all_stages) = self.0.parent() {
            let passable = fs::Permissions::from_mode(0o711);
            fs::set_permissions(all_stages, passable).context(cannot_create)?;
        }
        fs::set_permissions(self.0, fs::Permissions::from_mode(0o710)).context(cannot_create)?;
        fs::create_dir(self.empty()).context(cannot_create)?;
        chown(self.0, None, Some(ids.root_id())).context(cannot_create)
    }

    /// Removes the stage, after unmounting all mounts in it.
    pub(crate) fn remove(self) -> Result<()> {
        remove_tree(self.0)
    }

    /// Adds the root file system, which is mounted at `merged`, its device number and init.
    pub(crate) fn add_programs(self, merged: &Path, init: &Path) -> Result<()> {
        let root = MountCopy::new(merged)?;
        // Only the sandbox reaches this mount, and its files have the sandbox's ids.
        let allowed = root.set_attributes(0, libc::MOUNT_ATTR_NOSUID, 0);
        allowed.context(|| "cannot allow set-id programs in the sandbox".into())?;
        root.attach(&self.root())?;
        device_number::write_real_number(merged, &self.device())
            .context(|| format!("cannot write {}", self.device().display()))?;
        MountCopy::new(init)?.attach(&self.init())
    }

    /// Mounts the sysfs of a network namespace.
    ///
    /// Only the owner of the network namespace may do so, and that is the host.
    pub(crate) fn add_sysfs(self, netns: &Path) -> Result<()> {
        let at = self.sys();
        let cannot_mount = || format!("cannot mount sysfs at {}", at.display());
        fs::create_dir(&at).context(cannot_mount)?;
        let flags =
            MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        netns::run_inside(netns, || {
            rustix::mount::mount("sysfs", &at, "sysfs", flags, None).context(cannot_mount)
        })?;
        make_private(&at)
    }

    /// Keeps a user namespace for the OCI runtime, which joins it by its path.
    pub(crate) fn add_user_namespace(self, namespace: &OwnedFd) -> Result<()> {
        let at = self.user_namespace();
        let cannot_keep = || format!("cannot keep a user namespace at {}", at.display());
        fs::write(&at, "").context(cannot_keep)?;
        let open = format!("/proc/self/fd/{}", namespace.as_raw_fd());
        rustix::mount::mount(open, &at, "", MountFlags::BIND, None).context(cannot_keep)?;
        make_private(&at)
    }

    /// Mounts the user's files and directories of the host. `ids` is the sandbox's user namespace:
    /// files of the host's root appear to belong to root inside.
    pub(crate) fn add_host_mounts(self, mounts: &[HostMount], ids: BorrowedFd<'_>) -> Result<()> {
        for (index, mount) in mounts.iter().enumerate() {
            let copy = MountCopy::new_without_links(&mount.source)?;
            match copy.map_ids(ids) {
                Err(SandboxError::Io { source, .. }) if mount.read_only => {
                    tracing::warn!(
                        source = %mount.source.display(), error = %source,
                        "cannot map ids of a host mount, \
                         the sandbox can read only what every user can"
                    );
                }
                other => other?,
            }
            copy.reset_attributes(mount.read_only)?;
            copy.attach(&self.host_mount(index))?;
        }
        Ok(())
    }
}

/// A copy of a mount that is not yet part of the host's file tree.
pub(crate) struct MountCopy {
    mount: OwnedFd,
    /// For errors.
    source: PathBuf,
}

impl MountCopy {
    /// Copies the mount of a file or directory, without mounts below it.
    pub(crate) fn new(source: &Path) -> Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(CWD, source, flags)
            .context(|| format!("cannot mount {}", source.display()))?;
        Ok(Self {
            mount,
            source: source.to_owned(),
        })
    }

    /// As [`Self::new`], but refuses symbolic links in the path: a sandbox may have put them there.
    pub(super) fn new_without_links(source: &Path) -> Result<Self> {
        let cannot_open = || {
            let path = source.display();
            format!("cannot mount {path}, which must exist and have no symbolic link in its path")
        };
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_SYMLINKS;
        let opened = openat2(CWD, source, flags, Mode::empty(), resolve).context(cannot_open)?;
        Self::of_opened(&opened, source)
    }

    /// As [`Self::new`], for an open file or directory with the path `source`.
    pub(super) fn of_opened(opened: &OwnedFd, source: &Path) -> Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH;
        let mount = open_tree(opened, "", flags);
        Ok(Self {
            mount: mount.context(|| format!("cannot mount {}", source.display()))?,
            source: source.to_owned(),
        })
    }

    pub(super) fn forbid_writes(&self) -> Result<()> {
        self.set_attributes(libc::MOUNT_ATTR_RDONLY, 0, 0)
            .context(|| format!("cannot make {} read-only", self.source.display()))
    }

    /// Maps the ids on disk to the host ids of a user namespace, and back when files are written.
    pub(crate) fn map_ids(&self, user_namespace: BorrowedFd<'_>) -> Result<()> {
        let descriptor = user_namespace.as_raw_fd().unsigned_abs();
        let changed = self.set_attributes(libc::MOUNT_ATTR_IDMAP, 0, descriptor.into());
        changed.context(|| {
            format!(
                "cannot map the ids of {}; this needs Linux 5.19 and a filesystem like ext4, \
                 XFS or btrfs",
                self.source.display()
            )
        })
    }

    /// Sets the attributes that containers have, whatever those of the copied mount are.
    pub(crate) fn reset_attributes(&self, read_only: bool) -> Result<()> {
        let mut set = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
        let mut clear = libc::MOUNT_ATTR_NOEXEC;
        *(if read_only { &mut set } else { &mut clear }) |= libc::MOUNT_ATTR_RDONLY;
        self.set_attributes(set, clear, 0)
            .context(|| format!("cannot set the attributes of {}", self.source.display()))
    }

    fn set_attributes(&self, set: u64, clear: u64, userns_fd: u64) -> Result<(), Errno> {
        let attributes = libc::mount_attr {
            attr_set: set,
            attr_clr: clear,
            propagation: 0,
            userns_fd,
        };
        // SAFETY: the path and the structure outlive the call, and the size is the structure's.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                self.mount.as_raw_fd(),
                c"".as_ptr(),
                libc::AT_EMPTY_PATH,
                &raw const attributes,
                size_of::<libc::mount_attr>(),
            )
        };
        if result == 0 {
            Ok(())
        } else {
            Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
        }
    }

    /// Mounts the copy at a path that does not exist yet.
    pub(crate) fn attach(self, at: &Path) -> Result<()> {
        let cannot_mount = || {
            let source = self.source.display();
            format!("cannot mount {source} at {}", at.display())
        };
        let mode = fstat(&self.mount).context(cannot_mount)?.st_mode;
        if FileType::from_raw_mode(mode) == FileType::Directory {
            fs::create_dir(at).context(cannot_mount)?;
        } else {
            fs::write(at, "").context(cannot_mount)?;
        }
        self.cover(at)
    }

    /// Mounts the copy over a path that exists.
    pub(crate) fn cover(&self, at: &Path) -> Result<()> {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(&self.mount, "", CWD, at, flags).context(|| {
            let source = self.source.display();
            format!("cannot mount {source} at {}", at.display())
        })?;
        make_private(at)
    }
}

/// Keeps later mounts below this one out of other mount namespaces, which would keep it busy.
pub(super) fn make_private(mount: &Path) -> Result<()> {
    rustix::mount::mount_change(mount, MountPropagationFlags::PRIVATE)
        .context(|| format!("cannot make {} private", mount.display()))
}
