//! The rules by which entries and whiteouts change the root of an image. They are the same for a
//! root on disk (`unpacker`) and one in memory (`stack`).
//!
//! Symbolic links are resolved here, as text. A [`Root`] never follows one.

use std::collections::HashSet;

use tidepool_proto::tree::{MAX_NAME, Meta};

use super::entries::{ImageEntry, Item, PathRule};
use super::error::{ImageError, refused};
use crate::capture::display_path;
use crate::index::join;
use crate::sys::split_path;

/// A layer's entry with this prefix removes the name that follows it.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// A layer's entry of this name removes the lower layers' entries from its directory.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// The kernel's limit of symbolic links in one path.
const MAX_LINKS: usize = 40;
const MAX_RESOLVED_PATH: usize = 8192;
pub(super) const NOT_A_DIRECTORY: &str = "its path goes through an entry that is no directory";

/// The entry at a path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    Dir,
    Link(Vec<u8>),
    Other,
}

/// A root under construction. Additions replace an entry of their name, and make missing parents.
pub(super) trait Root {
    fn look_up(&self, path: &[u8]) -> Result<Found, ImageError>;
    /// Removes an entry with all below it.
    fn remove(&mut self, path: &[u8]) -> Result<(), ImageError>;
    /// Removes everything in a directory. A missing directory is fine.
    fn clear_dir(&mut self, path: &[u8]) -> Result<(), ImageError>;
    /// A directory that exists keeps its entries.
    fn add_dir(&mut self, path: &[u8], meta: Meta) -> Result<(), ImageError>;
    fn add_symlink(&mut self, path: &[u8], target: &[u8], meta: &Meta) -> Result<(), ImageError>;
    fn add_fifo(&mut self, path: &[u8], meta: &Meta) -> Result<(), ImageError>;
    /// `target` exists, and is neither a directory nor `path`.
    fn add_hard_link(&mut self, path: &[u8], target: &[u8]) -> Result<(), ImageError>;
}

/// Returns the metadata of a directory that has no entry of its own in the archive.
pub(super) fn default_dir_meta() -> Meta {
    Meta {
        mode: 0o755,
        ..Meta::default()
    }
}

/// Adds an entry. A regular file is left to the caller, who gets its path.
pub(super) fn add_entry(
    root: &mut impl Root,
    entry: &ImageEntry,
    rule: PathRule,
) -> Result<Option<Vec<u8>>, ImageError> {
    let no_directory = || refused(&entry.path, NOT_A_DIRECTORY);
    let none = HashSet::new();
    let path = resolve_parent(root, &entry.path, rule, &none)?.ok_or_else(no_directory)?;
    match &entry.item {
        Item::File => return Ok(Some(path)),
        Item::Dir => root.add_dir(&path, entry.meta.clone())?,
        Item::Symlink(target) => root.add_symlink(&path, target, &entry.meta)?,
        Item::Fifo => root.add_fifo(&path, &entry.meta)?,
        Item::Device => remove_if_present(root, &path)?,
        Item::HardLink(target) => {
            let target = resolve_parent(root, target, rule, &none)?.ok_or_else(no_directory)?;
            match root.look_up(&target)? {
                Found::Dir => return Err(refused(&path, "a hard link to a directory")),
                Found::Nothing => {
                    let target = display_path(&target);
                    let why = format!("a hard link to {target}, which is not in the archive");
                    return Err(refused(&path, why));
                }
                _ if path == target => {}
                _ => root.add_hard_link(&path, &target)?,
            }
        }
    }
    Ok(None)
}

fn remove_if_present(root: &mut impl Root, path: &[u8]) -> Result<(), ImageError> {
    match root.look_up(path)? {
        Found::Nothing => Ok(()),
        _ => root.remove(path),
    }
}

/// Returns `path` without symbolic links before its last name, or `None` if it leads through
/// something else than directories. The links in `dead_ends` are not followed.
fn resolve_parent(
    root: &impl Root,
    path: &[u8],
    rule: PathRule,
    dead_ends: &HashSet<Vec<u8>>,
) -> Result<Option<Vec<u8>>, ImageError> {
    let (dir, name) = split_path(path);
    if dir.is_empty() || root.look_up(dir)? == Found::Dir {
        return Ok(Some(path.to_vec()));
    }
    // The names that are left, the next one last, and whether each may be missing.
    let list_names = |path: &[u8], may_be_missing: bool| {
        let names = path.rsplit(|b| *b == b'/');
        Vec::from_iter(names.map(|name| (name.to_vec(), may_be_missing)))
    };
    let is_rooted = rule == PathRule::Rooted;
    let (mut done, mut left, mut links) = (Vec::new(), list_names(dir, true), 0);
    while let Some((part, may_be_missing)) = left.pop() {
        match part.as_slice() {
            b"" | b"." => {}
            b".." if done.is_empty() && !is_rooted => return Ok(None),
            b".." => done = split_path(&done).0.to_vec(),
            _ if part.len() > MAX_NAME || done.len() > MAX_RESOLVED_PATH => return Ok(None),
            _ => {
                let next = join(&done, &part);
                match root.look_up(&next)? {
                    Found::Dir => done = next,
                    Found::Nothing if may_be_missing => done = next,
                    Found::Link(target) if links < MAX_LINKS && !dead_ends.contains(&next) => {
                        links += 1;
                        if target.starts_with(b"/") {
                            done.clear();
                        }
                        left.extend(list_names(&target, is_rooted));
                    }
                    _ => return Ok(None),
                }
            }
        }
    }
    Ok(Some(join(&done, name)))
}

/// Tells whether an entry of a layer is a whiteout, or lies below one.
pub(super) fn is_whiteout(path: &[u8]) -> bool {
    let mut names = path.split(|b| *b == b'/');
    names.any(|name| name.starts_with(WHITEOUT_PREFIX))
}

/// Applies the whiteouts of one layer to the layers below. It sees all entries of the layer before
/// any is added, since a whiteout never concerns its own layer.
#[derive(Default)]
pub(super) struct Whiteouts {
    /// Symbolic links in whose place the layer has a directory. Whiteouts in that directory do not
    /// concern the link's target.
    replaced_links: HashSet<Vec<u8>>,
}

impl Whiteouts {
    pub(super) fn apply(
        &mut self,
        root: &mut impl Root,
        entry: &ImageEntry,
    ) -> Result<(), ImageError> {
        let gone = split_path(&entry.path).1.strip_prefix(WHITEOUT_PREFIX);
        if matches!(gone, Some(b"" | b"." | b"..")) {
            return Err(refused(&entry.path, "a whiteout of no name"));
        }
        if gone.is_none() && entry.item != Item::Dir {
            return Ok(());
        }
        let resolved = resolve_parent(root, &entry.path, PathRule::Rooted, &self.replaced_links)?;
        let Some(path) = resolved else {
            return Ok(());
        };
        let (dir, name) = split_path(&path);
        match gone {
            Some(_) if name == OPAQUE => root.clear_dir(dir),
            Some(gone) => remove_if_present(root, &join(dir, gone)),
            None => {
                if matches!(root.look_up(&path)?, Found::Link(_)) {
                    self.replaced_links.insert(path.clone());
                }
                Ok(())
            }
        }
    }
}
