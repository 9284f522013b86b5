//! Gives the lost files of a group's volumes temporary names while its members are restored.

use super::{FILE, SavedFile, SavedVolumes, TemporaryName, copy_data, name_content};
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, open_inside, open_path};
use crate::checkpoint::repairs::files::file_metadata::edit_dir;
use crate::checkpoint::repairs::files::inotify_paths::discard_events;
use crate::checkpoint::repairs::files::removed_dirs::remove_as;
use crate::config::{HostMount, SandboxSpec};
use crate::files::read_json;
use crate::resources::id_range::IdRange;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;

const MAX_FILE_BYTES: u64 = 64 << 20;

/// The volumes of a group whose processes are being restored.
pub struct PreparedVolumes {
    /// The host's directory with the files of the group.
    files: PathBuf,
    saved: SavedVolumes,
}

/// Splits a path of the list, which is not trusted, into its directory and its name.
fn split_path(path: &Path) -> io::Result<(&Path, &OsStr)> {
    let is_plain = (path.components()).all(|part| matches!(part, Component::Normal(_)));
    let parts = path.parent().zip(path.file_name());
    let parts = parts.filter(|(dir, _)| is_plain && dir.starts_with(VOLUMES_DIR));
    parts.ok_or_else(|| io::Error::other(format!("{path:?} lies in no volume")))
}

impl PreparedVolumes {
    /// Makes the temporary names. Returns nothing for the checkpoint of a release before 0.6.
    pub(crate) fn prepare(files: &Path, dir: &Path) -> io::Result<Option<Self>> {
        if !dir.join(FILE).exists() {
            return Ok(None);
        }
        let saved: SavedVolumes =
            read_json(&dir.join(FILE), MAX_FILE_BYTES).map_err(io::Error::other)?;
        for mount in saved.mounts.iter().flatten() {
            split_path(&mount.source)?;
        }
        let (root, mut made) = (open_path(files)?, BTreeMap::new());
        for name in &saved.names {
            let file = saved.files.get(&name.inode);
            let first = *made.entry(name.inode).or_insert(&*name.path);
            make_name(
                &root,
                name,
                file.ok_or(io::ErrorKind::InvalidData)?,
                first,
                dir,
            )?;
        }
        let files = files.to_owned();
        Ok(Some(Self { files, saved }))
    }

    /// Replaces the mounts of volumes among those of a member with the saved mounts.
    pub fn replace_mounts(&self, position: usize, spec: &mut SandboxSpec) {
        // CRIU brings each tmpfs back by itself. runc would only make its first mount point again.
        spec.tmpfs.clear();
        let mounts = &mut spec.mounts;
        mounts.retain(|mount| !mount.source.starts_with(self.files.join(VOLUMES_DIR)));
        for mount in self.saved.mounts.get(position).into_iter().flatten() {
            mounts.push(HostMount {
                source: self.files.join(&mount.source),
                target: mount.point.clone(),
                read_only: mount.is_read_only,
            });
        }
    }

    /// Removes the temporary names. `members` has the frozen processes of each member.
    pub(crate) fn finish(&self, members: &[Vec<i32>]) -> io::Result<()> {
        if self.saved.names.is_empty() {
            return Ok(());
        }
        let root = open_path(&self.files)?;
        for name in self.saved.names.iter().rev() {
            let is_dir = matches!(self.saved.files.get(&name.inode), Some(SavedFile::Dir(_)));
            let kind = if is_dir {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            remove_name(&root, name, kind)?;
        }
        (members.iter()).try_for_each(|pids| discard_events(&FrozenSandbox::read(pids)?))
    }
}

/// `first` is the first temporary name of the same file, and `dir` has the saved contents.
fn make_name(
    root: &OwnedFd,
    name: &TemporaryName,
    file: &SavedFile,
    first: &Path,
    dir: &Path,
) -> io::Result<()> {
    let (parent, own) = split_path(&name.path)?;
    let link = |other: &Path, parent: &OwnedFd| {
        let (dir, other) = split_path(other)?;
        let dir = open_inside(root, dir, OFlags::PATH | OFlags::DIRECTORY)?;
        Ok(rustix::fs::linkat(
            dir,
            other,
            parent,
            own,
            AtFlags::empty(),
        )?)
    };
    // On the disk, files have the ids that the sandbox sees.
    let ids = IdRange::of_host();
    edit_dir(root, parent, |parent| match file {
        SavedFile::Dir(metadata) => {
            rustix::fs::mkdirat(parent, own, Mode::RWXU)?;
            metadata.apply(&open_inside(parent, own.as_ref(), OFlags::PATH)?, ids)
        }
        SavedFile::SameAs(other) => link(other.as_ref(), parent),
        SavedFile::Content(_) if first != name.path => link(first, parent),
        SavedFile::Content(metadata) => {
            let content = name_content(name.inode);
            let content = open_inside(open_path(dir)?, content.as_ref(), OFlags::RDONLY)?;
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let made = File::from(rustix::fs::openat(parent, own, flags, Mode::RUSR)?);
            copy_data(&content.into(), &made)?;
            metadata.apply(&made.into(), ids)
        }
    })
}

fn remove_name(root: &OwnedFd, name: &TemporaryName, kind: AtFlags) -> io::Result<()> {
    let (parent, own) = split_path(&name.path)?;
    let last = name.last_path.as_ref().map_or(&*name.path, Path::new);
    let (last_parent, last_name) = split_path(last)?;
    let is_there = open_inside(root, last_parent, OFlags::PATH | OFlags::DIRECTORY).is_ok();
    edit_dir(root, parent, |dir| {
        if last == name.path {
            Ok(rustix::fs::unlinkat(dir, own, kind)?)
        } else if last_parent == parent || !is_there {
            Ok(remove_as(dir, own, last_name, kind)?)
        } else {
            edit_dir(root, last_parent, |last_dir| {
                rustix::fs::renameat_with(dir, own, last_dir, own, RenameFlags::NOREPLACE)?;
                Ok(remove_as(last_dir, own, last_name, kind)?)
            })
        }
    })
}
