//! A boot id of a sandbox's own, in place of the host's. `Containers::mount_boot_id` calls this.
//!
//! The id is a file of the sandbox, so checkpoints keep it. Its mount begins and ends inside the
//! container, so CRIU restores it without help. The OCI runtime refuses mounts at that place.

use super::stage::MountCopy;
use crate::error::{Context, Result};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const FILE: &str = "/.tidepool/boot_id";
const MOUNT_POINT: &str = "/proc/sys/kernel/random/boot_id";

/// Writes a new id into the files at `root`, unless they have one.
pub fn create_file(root: &Path) -> Result<()> {
    let create = || -> io::Result<()> {
        let id = std::fs::read("/proc/sys/kernel/random/uuid")?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        // The sandbox may have put a link there.
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let mut file = match openat2(File::open(root)?, FILE, flags, Mode::empty(), inside) {
            Err(Errno::EXIST) => return Ok(()),
            opened => File::from(opened?),
        };
        file.write_all(&id)?;
        file.set_permissions(Permissions::from_mode(0o444))
    };
    create().context(|| format!("cannot write {FILE} in the sandbox"))
}

/// Mounts the file in the container of `init_pid`. Call it on a thread that ends soon: the thread
/// stays in that container's mount namespace.
pub fn mount_file(init_pid: i32) -> Result<()> {
    let enter = || -> io::Result<()> {
        let namespace = File::open(format!("/proc/{init_pid}/ns/mnt"))?;
        // SAFETY: no pointers. The thread gets a root and a working directory of its own.
        if unsafe { libc::unshare(libc::CLONE_FS) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let kind = Some(LinkNameSpaceType::Mount);
        Ok(move_into_link_name_space(namespace.as_fd(), kind)?)
    };
    enter().context(|| "cannot enter the mount namespace of the sandbox".into())?;
    MountCopy::new_without_links(Path::new(FILE))?.cover(Path::new(MOUNT_POINT))
}
