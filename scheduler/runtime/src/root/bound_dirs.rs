//! Directories of a sandbox's root that are mounted onto themselves, for the host's volumes.
//!
//! Such a directory cannot be renamed or removed, no hard link leads out of it, and it may be
//! read-only. Its files keep their paths and their device. See `docs/design/94-volumes.md`.

use super::stage::{MountCopy, Stage};
use super::user_namespace::run_as_root_inside;
use crate::config::BoundDir;
use crate::error::{Context, Result};
use crate::resources::id_range::IdRange;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Puts a mount of each directory on the stage, which has the root already.
pub(crate) fn add_bound_dirs(stage: Stage<'_>, dirs: &[BoundDir], ids: IdRange) -> Result<()> {
    for (index, dir) in dirs.iter().enumerate() {
        let opened = run_as_root_inside(ids, || {
            let opened = open_or_make_dir(&stage.root(), &dir.path);
            opened.context(|| format!("cannot open the directory {}", dir.path.display()))
        })?;
        let copy = MountCopy::of_opened(&opened, &dir.path)?;
        if dir.read_only {
            copy.forbid_writes()?;
        }
        copy.attach(&stage.bound_dir(index))?;
    }
    Ok(())
}

/// Follows no symbolic link. Only a salvaged checkpoint can lack the directory.
fn open_or_make_dir(root: &Path, path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut dir = rustix::fs::open(root, flags, Mode::empty())?;
    for name in path.iter().skip(1) {
        match rustix::fs::mkdirat(&dir, name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(e),
        }
        dir = rustix::fs::openat(&dir, name, flags, Mode::empty())?;
    }
    Ok(dir)
}
