//! Directories that were removed while a process stands in them or has them open.
//!
//! CRIU makes such a directory under its old path and removes it afterwards, whatever has that path
//! by now. So the host makes it under a temporary name instead: see
//! `docs/design/48-repairs.md`. `survey` and `apply` call this.

use super::file_metadata::{FileMetadata, edit_dir, make_temporary_name};
use super::inotify_paths::Inode;
use crate::checkpoint::frozen::sandbox::{
    FrozenSandbox, kernel_device, open_inside, open_path, strip_deleted,
};
use crate::checkpoint::images::edits::{Images, file, ghost, regular, remap};
use crate::resources::id_range::IdRange;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, StatxFlags, fstat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const MAX_DIRS: usize = 4096;
/// With these limits, a path of temporary names stays below the kernel's limit.
const MAX_DEPTH: usize = 64;
const MAX_PATH_BYTES: usize = 2048;
/// The longest file name to which CRIU can add its suffix for a removed file.
const MAX_GHOST_NAME_BYTES: usize = 230;

/// Tags that lead from an inotify instance to the inode and the path of a watch.
const WATCHES: u32 = 5;
const WATCH_INODE: u32 = 2;
const WATCH_DEVICE: u32 = 5;
const WATCH_HANDLE: u32 = 7;
const HANDLE_PATH: u32 = 4;
const HANDLE_MOUNT: u32 = 5;

/// A removed directory of the root file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedDir {
    parent: Parent,
    name: OsString,
    metadata: FileMetadata,
    /// Its inode at the dump, by which watches name it.
    inode: Inode,
    /// The ids of its open files in the images.
    files: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Parent {
    /// A directory that exists, by its path.
    Present(OsString),
    /// An earlier entry of the same list.
    Removed(usize),
}

/// The removed directories of a frozen sandbox. Parents come first.
#[derive(Default)]
pub(crate) struct FoundDirs {
    dirs: Vec<RemovedDir>,
    indexes: BTreeMap<Inode, usize>,
    /// CRIU's names of those that it must not examine, with their indexes.
    external: BTreeMap<String, usize>,
    /// A path by which CRIU reaches each of them during the dump.
    pub(crate) links: BTreeMap<Inode, PathBuf>,
}

impl FoundDirs {
    pub(crate) fn find(sandbox: &FrozenSandbox, ids: IdRange) -> io::Result<Self> {
        let device = fstat(&sandbox.root)?.st_dev;
        let open = sandbox.deleted.iter();
        let mut links: Vec<_> = open.map(|d| (d.pid, format!("fd/{}", d.fd))).collect();
        for pid in sandbox.pids.keys() {
            links.extend(["cwd", "root"].map(|name| (*pid, name.to_owned())));
        }
        let mut this = Self::default();
        for (pid, name) in links {
            let link = sandbox.proc_path(pid, &name)?;
            if !fs::read_link(&link).is_ok_and(|path| strip_deleted(&path).is_some()) {
                continue;
            }
            let status = rustix::fs::stat(&link)?;
            if FileType::from_raw_mode(status.st_mode).is_dir() && status.st_dev == device {
                let inside = format!("/proc/{pid}/{name}/.").into();
                this.add(sandbox, &open_path(&link)?, inside, ids)?;
            }
        }
        Ok(this)
    }

    /// Adds a directory and those above it, as far as they are removed.
    fn add(
        &mut self,
        sandbox: &FrozenSandbox,
        dir: &OwnedFd,
        link: PathBuf,
        ids: IdRange,
    ) -> io::Result<Parent> {
        let (path, is_present) = sandbox.locate(dir)?;
        if is_present {
            return Ok(Parent::Present(path.into()));
        }
        let status = fstat(dir)?;
        let inode = (kernel_device(status.st_dev), status.st_ino);
        if let Some(index) = self.indexes.get(&inode) {
            return Ok(Parent::Removed(*index));
        }
        let is_too_deep =
            path.iter().count() > MAX_DEPTH || path.as_os_str().len() > MAX_PATH_BYTES;
        if is_too_deep || self.dirs.len() >= MAX_DIRS || link.iter().count() > 2 * MAX_DEPTH {
            return Err(io::Error::other(format!(
                "processes hold too many or too deep removed directories, such as {}; the limits \
                 are {MAX_DIRS} directories, {MAX_DEPTH} levels and {MAX_PATH_BYTES} bytes of a \
                 path; let them leave",
                path.display()
            )));
        }
        let above = rustix::fs::openat(dir, "..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let parent = self.add(sandbox, &above, link.join(".."), ids)?;
        let index = self.dirs.len();
        // CRIU alone gets the other ones right, so hosts that make no repairs can restore them.
        let is_name_free = sandbox.stat(&path).is_err();
        if status.st_nlink > 0 || !is_name_free || matches!(parent, Parent::Removed(_)) {
            let mount = rustix::fs::statx(dir, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?;
            let name = format!("file[{:x}:{:x}]", mount.stx_mnt_id, status.st_ino);
            self.external.insert(name, index);
        }
        self.indexes.insert(inode, index);
        self.links.insert(inode, link);
        self.dirs.push(RemovedDir {
            parent,
            name: path.file_name().unwrap_or_default().to_owned(),
            metadata: FileMetadata::new(&status, ids),
            inode,
            files: Vec::new(),
        });
        Ok(Parent::Removed(index))
    }

    /// Returns the lines of CRIU's configuration for these directories.
    pub(crate) fn build_config(&self) -> String {
        let lines = self
            .external
            .keys()
            .map(|name| format!("external {name}\n"));
        lines.collect()
    }

    /// Finds the open files of the directories in the images.
    ///
    /// Also returns new paths, by file id, for the other removed files and directories that CRIU
    /// could not make under their old ones.
    pub(crate) fn match_images(
        mut self,
        sandbox: &FrozenSandbox,
        images: &Images,
    ) -> io::Result<(Vec<RemovedDir>, BTreeMap<u64, OsString>)> {
        let mut moved = BTreeMap::new();
        let mut ghosts = images.read_remaps()?;
        ghosts.retain(|entry| entry.number(remap::KIND) == remap::KIND_GHOST);
        if ghosts.is_empty() && self.dirs.is_empty() {
            return Ok((self.dirs, moved));
        }
        let files = images.read_files(file::REGULAR)?;
        for (id, entry) in &files {
            let name = String::from_utf8_lossy(entry.bytes(regular::NAME));
            if let Some(index) = self.external.get(&*name) {
                self.dirs[*index].files.push(*id);
            }
        }
        let mut owners = BTreeMap::new();
        for entry in &ghosts {
            let (id, ghost_id) = (entry.number(remap::FILE_ID), entry.number(remap::TARGET));
            let name = files.get(&id).ok_or(io::ErrorKind::InvalidData)?;
            let path = Path::new(OsStr::from_bytes(name.bytes(regular::NAME)));
            let ghost = images.read_ghost(ghost_id)?;
            let place = Place::examine(sandbox, path)?;
            let fits = if FileType::from_raw_mode(ghost.number(ghost::MODE) as u32).is_dir() {
                let inode = (kernel_device(place.device), ghost.number(ghost::INODE));
                if let Some(index) = self.indexes.get(&inode) {
                    self.dirs[*index].files.push(id);
                    continue;
                }
                let is_first = *owners.entry(path).or_insert(ghost_id) == ghost_id;
                is_first && path.parent() == Some(place.dir) && place.is_free
            } else {
                let is_short = path.file_name().unwrap_or_default().len() <= MAX_GHOST_NAME_BYTES;
                is_short && (place.is_free || path.parent() == Some(place.dir))
            };
            if !fits {
                moved.insert(id, place.dir.join(make_temporary_name()).into());
            }
        }
        Ok((self.dirs, moved))
    }
}

/// The state of the path of a removed file.
struct Place<'a> {
    /// The nearest directory above it that exists.
    dir: &'a Path,
    device: u64,
    /// Whether that directory lacks the next name of the path.
    is_free: bool,
}

impl<'a> Place<'a> {
    fn examine(sandbox: &FrozenSandbox, path: &'a Path) -> io::Result<Self> {
        for (below, dir) in path.ancestors().zip(path.ancestors().skip(1)) {
            if let Ok(status) = sandbox.stat(dir)
                && FileType::from_raw_mode(status.st_mode).is_dir()
            {
                return Ok(Self {
                    dir,
                    device: status.st_dev,
                    is_free: sandbox.stat(below).is_err(),
                });
            }
        }
        let text = format!("the removed file {} has no directory", path.display());
        Err(io::Error::other(text))
    }
}

/// Makes the directories under temporary names below `root`, and returns their paths.
pub(crate) fn create(
    dirs: &[RemovedDir],
    root: &OwnedFd,
    ids: IdRange,
) -> io::Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = Vec::new();
    for dir in dirs {
        let parent = match &dir.parent {
            Parent::Present(path) => Path::new(path),
            Parent::Removed(index) => paths.get(*index).ok_or(io::ErrorKind::InvalidData)?,
        };
        let name = make_temporary_name();
        edit_dir(root, parent, |parent| {
            rustix::fs::mkdirat(parent, &name, Mode::RWXU)?;
            let made = open_inside(parent, name.as_ref(), OFlags::PATH | OFlags::DIRECTORY)?;
            dir.metadata.apply(&made, ids)
        })?;
        paths.push(parent.join(name));
    }
    Ok(paths)
}

/// Makes CRIU open and watch the directories at `paths`, and make other removed files at `moved`.
pub(crate) fn edit_images(
    dirs: &[RemovedDir],
    paths: &[PathBuf],
    moved: &BTreeMap<u64, OsString>,
    images: &mut Images,
) -> io::Result<()> {
    if dirs.is_empty() && moved.is_empty() {
        return Ok(());
    }
    let mut names: BTreeMap<u64, &OsStr> = moved.iter().map(|(id, to)| (*id, &**to)).collect();
    for (dir, path) in dirs.iter().zip(paths) {
        names.extend(dir.files.iter().map(|id| (*id, path.as_os_str())));
    }
    images.edit_files(file::REGULAR, |id, entry| {
        if let Some(name) = names.get(&id) {
            entry.set_bytes(regular::NAME, name.as_bytes());
            entry.remove(regular::IS_EXTERNAL);
        }
        Ok(())
    })?;
    let made: BTreeSet<&u64> = dirs.iter().flat_map(|dir| &dir.files).collect();
    let mut remaps = images.read_remaps()?;
    remaps.retain(|entry| !made.contains(&entry.number(remap::FILE_ID)));
    images.replace_remaps(remaps);
    let by_inode: BTreeMap<Inode, &PathBuf> = dirs.iter().map(|d| d.inode).zip(paths).collect();
    images.edit_files(file::INOTIFY, |_, inotify| {
        inotify.edit(WATCHES, |watch| {
            let inode = (watch.number(WATCH_DEVICE), watch.number(WATCH_INODE));
            let Some(path) = by_inode.get(&inode) else {
                return Ok(());
            };
            watch.edit(WATCH_HANDLE, |handle| {
                handle.set_bytes(HANDLE_PATH, path.as_os_str().as_bytes());
                handle.remove(HANDLE_MOUNT);
                Ok(())
            })
        })
    })
}

/// Removes the directories that [`create`] made, each under its old name.
pub(crate) fn remove(dirs: &[RemovedDir], paths: &[PathBuf], root: &OwnedFd) -> io::Result<()> {
    for (dir, path) in dirs.iter().zip(paths).rev() {
        let (Some(parent), Some(temporary)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        if Path::new(&dir.name).file_name() != Some(&dir.name) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        edit_dir(root, parent, |parent| {
            Ok(remove_as(parent, temporary, &dir.name, AtFlags::REMOVEDIR)?)
        })?;
    }
    Ok(())
}

/// Removes `temporary` while it is called `name`. Another file keeps that name.
pub(super) fn remove_as(
    parent: &OwnedFd,
    temporary: &OsStr,
    name: &OsStr,
    kind: AtFlags,
) -> Result<(), Errno> {
    let rename = |flags| rustix::fs::renameat_with(parent, temporary, parent, name, flags);
    let remove = |name| rustix::fs::unlinkat(parent, name, kind);
    let read_inode =
        |name| rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map(|s| s.st_ino);
    let are_one_file = || read_inode(temporary) == read_inode(name);
    match rename(RenameFlags::NOREPLACE) {
        Ok(()) => remove(name),
        // An exchange of two names of one file does nothing.
        Err(Errno::EXIST) if are_one_file() => remove(temporary),
        Err(Errno::EXIST) if rename(RenameFlags::EXCHANGE).is_ok() => {
            remove(name)?;
            rename(RenameFlags::NOREPLACE)
        }
        // A mount point cannot step aside. Only the path that `/proc` shows differs then.
        Err(Errno::EXIST) => remove(temporary),
        Err(e) => Err(e),
    }
}
