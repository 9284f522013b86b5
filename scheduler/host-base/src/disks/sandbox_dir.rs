//! The directory of one sandbox. It holds the sandbox's disk and the host's record of it.

use std::path::PathBuf;

use rustix::fs::{Mode, OFlags};
use rustix::mount::UnmountFlags;

use crate::disks::sandbox_disk::Disk;
use crate::disks::trash::{HeldMounts, Trash};
use crate::error::Result;

/// The directory of one sandbox on this host.
#[derive(Debug, Clone)]
pub struct SandboxDir(pub PathBuf);

impl SandboxDir {
    /// The disk with the sandbox's files.
    pub fn disk(&self) -> Disk {
        Disk::new(&self.0)
    }

    /// The directory on that disk with the sandbox's own files.
    pub(crate) fn upper(&self) -> PathBuf {
        self.disk().root().join("upper")
    }

    /// The place at which a back end may mount the sandbox's root.
    pub fn merged(&self) -> PathBuf {
        self.0.join("merged")
    }

    /// The directory in which a back end may mount the root of each service of a group.
    fn roots(&self) -> PathBuf {
        self.0.join("roots")
    }

    /// Returns the directory with the own files of a service, or of a sandbox without services.
    pub(crate) fn locate_upper(&self, service: Option<&str>) -> PathBuf {
        service.map_or_else(|| self.upper(), |service| self.upper().join(service))
    }

    /// Returns the mount point of the root that belongs to [`Self::locate_upper`].
    pub(crate) fn locate_root(&self, service: Option<&str>) -> PathBuf {
        service.map_or_else(|| self.merged(), |service| self.roots().join(service))
    }

    fn list_roots(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.roots()).into_iter().flatten();
        let of_services = entries.flatten().map(|entry| entry.path());
        of_services.chain([self.merged()]).collect()
    }

    /// Moves the directory and everything in it to the trash. Fine if it is absent.
    pub fn discard(&self, trash: &Trash) -> Result<()> {
        self.discard_held(trash, self.hold_mounts())
    }

    /// Holds its root and its disk, so that unmounting them takes no time.
    pub(crate) fn hold_mounts(&self) -> HeldMounts {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut roots = self.list_roots();
        roots.push(self.disk().root().to_owned());
        roots
            .iter()
            .filter_map(|root| rustix::fs::open(root, flags, Mode::empty()).ok())
            .collect()
    }

    /// Discards it, given the mounts that were held before its instance was destroyed.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) fn discard_held(&self, trash: &Trash, mounts: HeldMounts) -> Result<()> {
        // The overlay is still mounted if the runtime's record of the sandbox was lost.
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        for root in self.list_roots() {
            while rustix::mount::unmount(&root, flags).is_ok() {}
        }
        // An upgrade links the directory of a sandbox without a disk here.
        if let Ok(linked) = std::fs::read_link(self.disk().root()) {
            Self(linked).discard(trash)?;
        }
        trash.discard_held(&self.0, mounts)
    }
}
