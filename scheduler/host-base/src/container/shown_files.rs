//! Judges by their times of change whether the files of a read differ from the last capture.
//! `capturer.rs` calls this. See `docs/design/120-unsaved-changes.md`.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, fstatfs, openat2};
use rustix::io::Errno;
use tidepool_fs::TreeIndex;

use crate::backend::capturer::ShownChange;

const OVERLAY_MAGIC: u64 = 0x794c_7630;

pub(super) struct ChangeFinder {
    pub(super) init_pid: u32,
    pub(super) changed_from_ms: u64,
    /// The inspector has seen a change of any file on the disk.
    pub(super) is_disk_dirty: bool,
    /// The upper directory of the root, and its index in the last checkpoint.
    pub(super) upper: Option<(PathBuf, Arc<TreeIndex>)>,
}

impl ChangeFinder {
    /// Blocks.
    pub(super) fn judge_paths(&self, paths: &[String]) -> ShownChange {
        let Ok(root) = File::open(format!("/proc/{}/root", self.init_pid)) else {
            return ShownChange::Possible;
        };
        let judge = |path: &String| {
            self.judge_path(&root, path)
                .unwrap_or(ShownChange::Possible)
        };
        paths.iter().map(judge).max().unwrap_or(ShownChange::None)
    }

    fn judge_path(&self, root: &File, path: &str) -> Result<ShownChange, Errno> {
        let names = Vec::from_iter(path.split('/').filter(|name| !["", "."].contains(name)));
        let open = |depth: usize| {
            let (flags, path) = (OFlags::PATH | OFlags::CLOEXEC, names[..depth].join("/"));
            let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
            openat2(root, format!("/{path}"), flags, Mode::empty(), inside)
        };
        // The deepest file on the way that exists.
        let (mut found, mut depth) = (open(0)?, 0);
        let (mut is_new, mut may_have_moved) = (self.is_new(&found)?, false);
        while depth < names.len() {
            found = match open(depth + 1) {
                Err(Errno::NOENT | Errno::NOTDIR) => break,
                next => next?,
            };
            // A rename changes both the moved file and its directory.
            let was_new = std::mem::replace(&mut is_new, self.is_new(&found)?);
            may_have_moved |= was_new && is_new;
            depth += 1;
        }
        let is_on_disk = u64::try_from(fstatfs(&found)?.f_type) == Ok(OVERLAY_MAGIC);
        Ok(match (depth == names.len(), is_new) {
            _ if is_on_disk && !self.is_disk_dirty => ShownChange::None,
            (true, true) if is_on_disk => ShownChange::Certain,
            (true, true) => ShownChange::Possible,
            (false, true) if !is_on_disk || self.may_be_removed(&names[..=depth]) => {
                ShownChange::Possible
            }
            _ if may_have_moved => ShownChange::Possible,
            _ => ShownChange::None,
        })
    }

    fn is_new(&self, file: &OwnedFd) -> Result<bool, Errno> {
        let stat = fstat(file)?;
        let ms = i128::from(stat.st_ctime) * 1000 + i128::from(stat.st_ctime_nsec) / 1_000_000;
        Ok(ms >= i128::from(self.changed_from_ms))
    }

    /// Returns whether the checkpoint may have a missing path. A removed file of the image has left
    /// a whiteout in the upper.
    fn may_be_removed(&self, names: &[&str]) -> bool {
        let Some((upper, index)) = &self.upper else {
            return true;
        };
        let lacks_entry = |upper: File| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let plain = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
            let entry = openat2(upper, names.join("/"), flags, Mode::empty(), plain);
            matches!(entry, Err(Errno::NOENT))
        };
        names.contains(&"..")
            || index.may_have_path(names.iter().map(|name| name.as_bytes()))
            || !File::open(upper).is_ok_and(lacks_entry)
            || self.has_link_on_way(&names[..names.len() - 1])
    }

    /// The upper knows a file only under its real path.
    fn has_link_on_way(&self, dirs: &[&str]) -> bool {
        let open = |root: File| {
            let plain = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
            let (flags, path) = (OFlags::PATH | OFlags::CLOEXEC, dirs.join("/"));
            openat2(root, format!("/{path}"), flags, Mode::empty(), plain).is_ok()
        };
        !File::open(format!("/proc/{}/root", self.init_pid)).is_ok_and(open)
    }
}
