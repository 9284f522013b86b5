//! The directory of one sandbox. It holds the sandbox's disk and the host's record of it.

use std::path::PathBuf;

use rustix::mount::UnmountFlags;

use crate::disks::sandbox_disk::Disk;
use crate::disks::trash::Trash;
use crate::error::Result;

/// The directory of one sandbox on this host.
#[derive(Debug, Clone)]
pub struct SandboxDir(pub PathBuf);

impl SandboxDir {
    /// The disk with the sandbox's files.
    pub fn disk(&self) -> Disk {
        Disk::new(&self.0)
    }

    /// The place at which a back end may mount the sandbox's root.
    pub fn merged(&self) -> PathBuf {
        self.0.join("merged")
    }

    /// Moves the directory and everything in it to the trash. Fine if it is absent.
    pub fn discard(&self, trash: &Trash) -> Result<()> {
        // The overlay is still mounted if the runtime's record of the sandbox was lost.
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        while rustix::mount::unmount(self.merged(), flags).is_ok() {}
        // An upgrade links the directory of a sandbox without a disk here.
        if let Ok(linked) = std::fs::read_link(self.disk().root()) {
            Self(linked).discard(trash)?;
        }
        trash.discard(&self.0)
    }
}
