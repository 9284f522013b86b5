//! Reads a tar as checked entries of an image, for `tar`, which unpacks them, and `layer`, which
//! stores them.

use std::collections::HashSet;
use std::io::Read;

use tidepool_proto::tree::{MAX_NAME, MAX_TARGET, Meta};

use super::error::{ImageError, refused};
use super::notes::Notes;
use super::tar_reader::{Content, Entry, TarReader, type_flag};
use crate::capture::{TreeKind, keeps_xattr};
use crate::index::join;
use crate::sys::MAX_XATTR_VALUE;

/// The most bytes after a tar's end mark: padding to the block size of its writer.
const MAX_TRAILER: u64 = 64 << 20;
const MAX_XATTRS: usize = 256;
/// Hard links to further devices are refused.
const MAX_DEVICES: usize = 1 << 16;

/// How far the paths of an archive may stray. No path leaves the root under either rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathRule {
    /// Paths are relative, and lead only through links to directories that the archive has.
    Strict,
    /// As after `chroot`: `/` and `/..` are the root, and missing targets of links are made.
    Rooted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Item {
    File,
    /// With the cleaned path of its target.
    HardLink(Vec<u8>),
    Symlink(Vec<u8>),
    Dir,
    Fifo,
    /// It is left out, but still replaces an entry of its name.
    Device,
}

#[derive(Debug)]
pub(super) struct ImageEntry {
    /// Cleaned, but it may lead through symbolic links. The root's is empty.
    pub(super) path: Vec<u8>,
    pub(super) meta: Meta,
    pub(super) item: Item,
    /// The length of a file.
    pub(super) size: u64,
}

pub(super) struct EntryReader<R> {
    tar: TarReader<R>,
    rule: PathRule,
    devices: HashSet<Vec<u8>>,
}

impl<R: Read> EntryReader<R> {
    /// Reads the tar of a root file system.
    pub(super) fn of_root(plain: R) -> Self {
        Self::new(TarReader::new(plain), PathRule::Strict)
    }

    /// Reads a layer. Only its digest can tell whether it is whole.
    pub(super) fn of_layer(plain: R) -> Self {
        Self::new(TarReader::new(plain).without_end_mark(), PathRule::Rooted)
    }

    fn new(tar: TarReader<R>, rule: PathRule) -> Self {
        let devices = HashSet::new();
        Self { tar, rule, devices }
    }

    pub(super) fn rule(&self) -> PathRule {
        self.rule
    }

    /// Returns a reader of the last entry's content.
    pub(super) fn content(&mut self) -> Content<'_, R> {
        self.tar.content()
    }

    /// Reads to the end, so that checksums are checked.
    pub(super) fn finish(self) -> Result<(), ImageError> {
        self.tar.finish(MAX_TRAILER)
    }

    pub(super) fn read_entry(
        &mut self,
        notes: &mut Notes,
    ) -> Result<Option<ImageEntry>, ImageError> {
        let Some(entry) = self.tar.next()? else {
            return Ok(None);
        };
        // An archive that has the entry `/` describes a whole root, with absolute paths.
        if entry.path.starts_with(b"/") && entry.path.iter().all(|b| b"/.".contains(b)) {
            self.rule = PathRule::Rooted;
        }
        let path = clean_path(&entry.path, self.rule)?;
        if path.is_empty() && entry.kind != type_flag::DIRECTORY {
            return Err(refused(&entry.path, "an entry without a name"));
        }
        let item = self.read_item(&entry, &path)?;
        let meta = if item == Item::Device {
            notes.add(&path, "a device, left out");
            if self.devices.len() < MAX_DEVICES {
                self.devices.insert(path.clone());
            }
            Meta::default()
        } else {
            self.devices.remove(&path);
            read_meta(&entry, &path, &item, notes)?
        };
        Ok(Some(ImageEntry {
            path,
            meta,
            item,
            size: entry.size,
        }))
    }

    fn read_item(&self, entry: &Entry, path: &[u8]) -> Result<Item, ImageError> {
        match entry.kind {
            type_flag::FILE => Ok(Item::File),
            type_flag::HARD_LINK => {
                let target = clean_path(&entry.link, self.rule).map_err(|e| match e {
                    ImageError::Unsafe { why, .. } => {
                        refused(path, format!("a hard link out of the archive: {why}"))
                    }
                    e => e,
                })?;
                if target.is_empty() {
                    return Err(refused(path, "a hard link without a target"));
                }
                if self.devices.contains(&target) {
                    return Ok(Item::Device);
                }
                Ok(Item::HardLink(target))
            }
            type_flag::SYMLINK => {
                let target = &entry.link;
                if target.is_empty() || target.len() >= MAX_TARGET || target.contains(&0) {
                    return Err(refused(path, "a symbolic link with no valid target"));
                }
                Ok(Item::Symlink(target.clone()))
            }
            type_flag::CHAR_DEVICE | type_flag::BLOCK_DEVICE => Ok(Item::Device),
            type_flag::DIRECTORY => Ok(Item::Dir),
            type_flag::FIFO => Ok(Item::Fifo),
            kind => {
                let why = format!("an entry of unknown type {:?}", kind as char);
                Err(refused(path, why))
            }
        }
    }
}

/// Returns the metadata of an entry. Unknown extended attributes are left out, with a note.
fn read_meta(
    entry: &Entry,
    path: &[u8],
    item: &Item,
    notes: &mut Notes,
) -> Result<Meta, ImageError> {
    let id = |n: u64, what: &str| {
        u32::try_from(n).map_err(|_| refused(path, format!("a {what} of {n}")))
    };
    let mut meta = Meta {
        mode: match item {
            Item::Symlink(_) => 0o777,
            _ => (entry.mode & 0o7777) as u32,
        },
        uid: id(entry.uid, "user id")?,
        gid: id(entry.gid, "group id")?,
        mtime_s: entry.mtime.0,
        mtime_ns: entry.mtime.1,
        ..Meta::default()
    };
    notes.limit_owner(&mut meta, path);
    let has_xattrs = !matches!(item, Item::Symlink(_) | Item::Fifo);
    for (name, value) in &entry.xattrs {
        let known = name == b"security.capability"
            || name.starts_with(b"user.")
            || name.starts_with(b"system.posix_acl_");
        let fits = name.len() <= MAX_NAME
            && value.len() <= MAX_XATTR_VALUE
            && !name.contains(&0)
            && meta.xattrs.len() < MAX_XATTRS;
        if has_xattrs && known && fits && keeps_xattr(TreeKind::Image, name) {
            meta.xattrs.push((name.clone(), value.clone()));
        } else {
            let name = String::from_utf8_lossy(name);
            notes.add(path, &format!("extended attribute {name:.100} left out"));
        }
    }
    meta.xattrs.sort_unstable();
    meta.xattrs.dedup_by(|a, b| a.0 == b.0);
    Ok(meta)
}

/// Normalises a path of an archive; the root is empty. Refuses `..`.
pub(super) fn clean_path(path: &[u8], rule: PathRule) -> Result<Vec<u8>, ImageError> {
    if path.starts_with(b"/") && rule == PathRule::Strict {
        let why = "an absolute path, in an archive that does not begin with the entry `/`";
        return Err(refused(path, why));
    }
    let mut out = Vec::with_capacity(path.len());
    for part in path.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => return Err(refused(path, "a path with `..`")),
            part if part.len() > MAX_NAME || part.contains(&0) => {
                return Err(refused(path, "a name that is too long or holds NUL"));
            }
            part => out = join(&out, part),
        }
    }
    Ok(out)
}
