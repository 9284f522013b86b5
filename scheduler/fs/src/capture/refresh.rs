//! Brings an index up to date from a list of dirty inodes, for `capture_dirty`.
//!
//! 1. Lists every dirty directory again, parents first. One that is not at its indexed path is
//!    *displaced*: it is tried again after the others, which may show where it moved.
//! 2. Reads every dirty file again, at each of its names.
//!
//! An index that does not fit the directory leads to [`RefreshError::Doubt`], never to a guess. Why
//! nothing is missed: `docs/design/53-incremental-capture.md`.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use rustix::fs::FileType;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::context::{CaptureContext, CaptureError, display_path, io_error, list_error};
use super::walk::{DirPlace, open_indexed, walk_dir};
use crate::index::{Child, DirId, Leaf, Name, TreeIndex, join};
use crate::sys::{self, Stat};

/// An inode that changed, as the inspector reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DirtyInode {
    /// Inode number.
    pub ino: u64,
    /// Device as in `stat` (`st_dev`). Inodes of other devices lie outside and are ignored.
    pub dev: u64,
    /// Generation. It only helps to find a missed directory: files are matched by number.
    pub generation: u32,
}

/// An index could not be refreshed.
pub(super) enum RefreshError {
    /// The index does not fit the directory, for this reason. A full walk is needed.
    Doubt(String),
    Capture(CaptureError),
}

impl From<CaptureError> for RefreshError {
    fn from(e: CaptureError) -> Self {
        RefreshError::Capture(e)
    }
}

fn doubt(reason: impl Into<String>) -> RefreshError {
    RefreshError::Doubt(reason.into())
}

/// Returns `previous` with the changes of the dirty inodes applied.
pub(super) fn refresh_index(
    ctx: &mut CaptureContext<'_>,
    root: BorrowedFd<'_>,
    previous: &TreeIndex,
    dirty: &[DirtyInode],
) -> Result<TreeIndex, RefreshError> {
    let stat = sys::stat_fd(root).map_err(|e| io_error("stat", b"", e))?;
    let known = previous.dirs.get(&previous.root);
    if stat.dev != previous.dev || known.is_none_or(|d| d.ino != stat.ino) {
        return Err(doubt("the directory is not the one that was captured"));
    }
    let of_device = dirty.iter().filter(|d| d.dev == previous.dev);
    let mut refresh = IndexRefresh {
        ctx,
        root,
        previous,
        index: previous.clone(),
        dirty: of_device.map(|d| d.ino).collect(),
        captured: BTreeSet::new(),
    };
    refresh.relist_dirty_dirs()?;
    refresh.index.drop_orphans(previous);
    refresh.reread_dirty_files()?;
    if let Some(ino) = find_missed_directory(root, &refresh.index, dirty) {
        return Err(doubt(format!(
            "directory inode {ino} is dirty and below the root, but no dirty directory has it"
        )));
    }
    Ok(refresh.index)
}

/// Finds a dirty directory that exists below the root but not in the refreshed index.
///
/// The change of the directory above it was not reported, so files in it would be missed.
fn find_missed_directory(
    root: BorrowedFd<'_>,
    index: &TreeIndex,
    dirty: &[DirtyInode],
) -> Option<u64> {
    let mut unknown = dirty.iter().filter(|d| {
        d.dev == index.dev
            && index.dirs_by_ino.get(d.ino).is_none()
            && index.places.get(d.ino).is_none()
    });
    unknown
        .find(|d| sys::has_directory_below(root, d.ino, d.generation))
        .map(|d| d.ino)
}

struct IndexRefresh<'r, 'c> {
    ctx: &'r mut CaptureContext<'c>,
    root: BorrowedFd<'r>,
    previous: &'r TreeIndex,
    index: TreeIndex,
    dirty: BTreeSet<u64>,
    /// Names in known directories whose file this refresh has captured already.
    captured: BTreeSet<(DirId, Name)>,
}

/// An entry of a directory that is listed again.
struct ListedEntry<'a> {
    dir: DirId,
    dir_fd: BorrowedFd<'a>,
    name: &'a [u8],
    path: &'a [u8],
    stat: Stat,
}

impl IndexRefresh<'_, '_> {
    /// Lists every dirty directory again, parents first.
    fn relist_dirty_dirs(&mut self) -> Result<(), RefreshError> {
        let mut queue = self.dirty_dirs_by_depth();
        while !queue.is_empty() {
            let queued = queue.len();
            let mut displaced = Vec::new();
            for id in queue {
                match open_indexed(self.root, &self.index, id)? {
                    Some((fd, path)) => self.relist_dir(id, fd.as_fd(), &path)?,
                    None if self.index.dirs.get(&id).is_some() => displaced.push(id),
                    None => {}
                }
            }
            if displaced.len() == queued {
                // This pass made no progress. If a displaced directory still has a path in the
                // index, the index is wrong; the other directories were deleted.
                if let Some(path) = displaced.iter().find_map(|id| self.index.path(*id)) {
                    return Err(doubt_displaced_dir(&path));
                }
                break;
            }
            queue = displaced;
        }
        Ok(())
    }

    fn dirty_dirs_by_depth(&self) -> Vec<DirId> {
        let known = self
            .dirty
            .iter()
            .filter_map(|i| self.index.dirs_by_ino.get(*i));
        let mut dirs: Vec<(usize, DirId)> = known
            .filter_map(|id| Some((self.index.depth(*id)?, *id)))
            .collect();
        dirs.sort_unstable();
        dirs.into_iter().map(|(_, id)| id).collect()
    }

    fn relist_dir(
        &mut self,
        id: DirId,
        fd: BorrowedFd<'_>,
        path: &[u8],
    ) -> Result<(), RefreshError> {
        let stat = sys::stat_fd(fd).map_err(|e| io_error("stat", path, e))?;
        let meta = self.ctx.read_meta(fd, &stat, path)?;
        let names = sys::list_names(fd, &mut self.ctx.dir_buf).map_err(|e| list_error(path, e))?;
        let Some(dir) = self.index.edit_dir(id) else {
            return Err(doubt("a directory is not in the index"));
        };
        dir.times = meta.times();
        dir.meta = meta;
        dir.mtime = stat.mtime;
        dir.is_mtime_set = stat.is_mtime_set();
        let known: HashMap<Name, Child> = dir
            .children
            .iter()
            .map(|(n, c)| (n.clone(), c.clone()))
            .collect();
        let present: BTreeSet<&[u8]> = names.iter().map(Vec::as_slice).collect();
        for name in known.keys().filter(|n| !present.contains(n.as_ref())) {
            self.index.take_child(id, name);
        }
        for name in &names {
            let path = &join(path, name);
            let stat = sys::stat_at(fd, name).map_err(|e| io_error("stat", path, e))?;
            let entry = ListedEntry {
                dir: id,
                dir_fd: fd,
                name,
                path,
                stat,
            };
            self.refresh_entry(&entry, known.get(name.as_slice()))?;
        }
        Ok(())
    }

    /// Updates one entry of a relisted directory. `known` is the index's entry of that name.
    fn refresh_entry(
        &mut self,
        entry: &ListedEntry<'_>,
        known: Option<&Child>,
    ) -> Result<(), RefreshError> {
        let ListedEntry { dir, stat, .. } = entry;
        if stat.kind == FileType::Directory {
            let known = match known {
                Some(Child::Dir(id)) => Some(*id),
                _ => None,
            };
            return self.refresh_subdir(entry, known);
        }
        if stat.dev != self.index.dev {
            self.ctx.add_note(entry.path, "a mounted file, left out");
            self.index.take_child(*dir, entry.name);
            return Ok(());
        }
        if matches!(known, Some(Child::Leaf(leaf)) if !self.must_reread(leaf, stat)) {
            return Ok(());
        }
        let leaf = self
            .ctx
            .capture_leaf(entry.dir_fd, entry.name, stat, entry.path)?;
        self.put_leaf(*dir, Name::from(entry.name), leaf);
        Ok(())
    }

    /// Tells whether a known file must be read again, given the inode that has its name now.
    fn must_reread(&self, leaf: &Leaf, now: &Stat) -> bool {
        // Whiteouts share one inode and are all equal, so only a change to or from one counts.
        if now.is_whiteout() || leaf.is_whiteout() {
            return now.is_whiteout() != leaf.is_whiteout();
        }
        let (new, old) = (now.meta(), &leaf.meta);
        // Only a dirty inode should differ. The other checks are free: the status is read anyway.
        self.dirty.contains(&now.ino)
            || leaf.ino != now.ino
            || old.times().is_some_and(|times| times.changed != now.ctime)
            || (new.uid, new.gid, new.mtime_s, new.mtime_ns)
                != (old.uid, old.gid, old.mtime_s, old.mtime_ns)
    }

    fn put_leaf(&mut self, dir: DirId, name: Name, leaf: Arc<Leaf>) {
        self.captured.insert((dir, name.clone()));
        self.index.put_leaf(dir, name, leaf);
    }

    /// Updates one subdirectory: it is unchanged, moved here from elsewhere, or new.
    fn refresh_subdir(
        &mut self,
        entry: &ListedEntry<'_>,
        known: Option<DirId>,
    ) -> Result<(), RefreshError> {
        let ListedEntry {
            name, path, stat, ..
        } = *entry;
        let same_ino = |d: DirId| self.index.dirs.get(&d).is_some_and(|d| d.ino == stat.ino);
        let in_place =
            known.filter(|d| same_ino(*d) && self.index.dirs_by_ino.get(stat.ino) == Some(d));
        if in_place.is_some() && !self.dirty.contains(&stat.ino) {
            return Ok(());
        }
        let fd = sys::open_dir(entry.dir_fd, name).map_err(|e| io_error("open", path, e))?;
        let generation = sys::read_generation(fd.as_fd());
        let same_generation = |d: DirId| {
            let dir = self.index.dirs.get(&d);
            generation.is_some() && dir.is_some_and(|d| d.generation == generation)
        };
        if in_place.is_some_and(same_generation) {
            // A dirty directory at its old place is listed on its own.
            return Ok(());
        }
        let moved = self.index.dirs_by_ino.get(stat.ino).copied();
        let moved = moved.filter(|d| same_generation(*d) && stat.dev == self.index.dev);
        self.index.take_child(entry.dir, name);
        match moved {
            Some(dir) => self.move_dir(dir, entry),
            None => {
                let place = DirPlace {
                    parent: Some(entry.dir),
                    name: Name::from(name),
                    path: path.to_vec(),
                };
                Ok(walk_dir(self.ctx, &mut self.index, fd, place)?)
            }
        }
    }

    /// Moves a known directory to its new place, with everything known about it.
    fn move_dir(&mut self, dir: DirId, to: &ListedEntry<'_>) -> Result<(), RefreshError> {
        let old = self.index.dirs.get(&dir).and_then(|d| d.parent);
        let old_ino = old.and_then(|p| self.index.dirs.get(&p)).map(|p| p.ino);
        if old_ino.is_some_and(|ino| !self.dirty.contains(&ino)) {
            return Err(doubt(format!(
                "{} was moved, but the directory it left is not dirty",
                display_path(to.path)
            )));
        }
        if self.is_above(dir, to.dir) {
            return Err(doubt(format!(
                "{} was moved into itself, by the index",
                display_path(to.path)
            )));
        }
        self.index.move_dir(dir, to.dir, Name::from(to.name));
        Ok(())
    }

    fn is_above(&self, dir: DirId, below: DirId) -> bool {
        let mut at = Some(below);
        while let Some(id) = at {
            if id == dir {
                return true;
            }
            at = self.index.dirs.get(&id).and_then(|d| d.parent);
        }
        false
    }

    /// Reads dirty files again, at names whose directory may not have changed.
    fn reread_dirty_files(&mut self) -> Result<(), RefreshError> {
        for (dir, names) in self.dirty_files_by_dir() {
            let Some((fd, path)) = open_indexed(self.root, &self.index, dir)? else {
                let path = self.index.path(dir).unwrap_or_default();
                return Err(doubt_displaced_dir(&path));
            };
            for (name, ino) in names {
                let at = join(&path, &name);
                let stat = match sys::stat_at(fd.as_fd(), &name) {
                    Ok(stat) => stat,
                    Err(Errno::NOENT) => return Err(doubt_replaced_file(&at)),
                    Err(e) => return Err(io_error("stat", &at, e).into()),
                };
                if stat.ino != ino || stat.kind == FileType::Directory {
                    return Err(doubt_replaced_file(&at));
                }
                let leaf = self.ctx.capture_leaf(fd.as_fd(), &name, &stat, &at)?;
                self.put_leaf(dir, name, leaf);
            }
        }
        Ok(())
    }

    /// Returns the names of dirty files not captured yet. They are sorted by directory id, so that
    /// the order of reads is repeatable.
    fn dirty_files_by_dir(&self) -> Vec<(DirId, Vec<(Name, u64)>)> {
        let mut by_dir: HashMap<DirId, Vec<(Name, u64)>> = HashMap::new();
        for ino in &self.dirty {
            for (dir, name) in self.index.places.list(*ino) {
                // The walk of a new directory has read all its files.
                let is_walked = self.previous.dirs.get(dir).is_none();
                if !is_walked && !self.captured.contains(&(*dir, name.clone())) {
                    by_dir.entry(*dir).or_default().push((name.clone(), *ino));
                }
            }
        }
        let mut by_dir: Vec<_> = by_dir.into_iter().collect();
        by_dir.sort_unstable_by_key(|(dir, _)| *dir);
        by_dir
    }
}

fn doubt_displaced_dir(path: &[u8]) -> RefreshError {
    doubt(format!(
        "{} is not where the index has it",
        display_path(path)
    ))
}

fn doubt_replaced_file(path: &[u8]) -> RefreshError {
    doubt(format!(
        "{} is another file now, but its directory is not dirty",
        display_path(path)
    ))
}
