//! Makes the entries of an image below a root directory, for `directory`, `tar` and `oci`.
//!
//! The unpacker opens every path by descriptor and through real directories only, so that no entry
//! reaches outside the root.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use tidepool_proto::tree::Meta;
use tidepool_scheduler_core::chunking::is_zero;

use super::compression::BUFFER_BYTES;
use super::error::{ImageError, damaged, entry_error, refused};
use super::notes::Notes;
use super::root::{Found, NOT_A_DIRECTORY, Root, default_dir_meta};
use crate::capture::{TreeKind, display_path};
use crate::index::join;
use crate::restore::metadata::{self, UnopenedEntry};
use crate::restore::remove_contents;
use crate::sys;

/// Unpacked bytes between two reports of progress.
const PROGRESS_BYTES: u64 = 16 << 20;

/// The most that an import may unpack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportLimits {
    pub entries: u64,
    /// Uncompressed bytes of files.
    pub bytes: u64,
}

impl Default for ImportLimits {
    /// Four million entries, 256 GiB.
    fn default() -> Self {
        Self {
            entries: 4_000_000,
            bytes: 256 << 30,
        }
    }
}

/// Receives progress: the stage (`unpacking`, `reading files`), bytes done, and all bytes if known.
pub type OnProgress<'a> = dyn FnMut(&str, u64, Option<u64>) + 'a;

pub(super) struct Unpacker<'a, 'p> {
    root: OwnedFd,
    limits: ImportLimits,
    entries: u64,
    bytes: u64,
    reported_bytes: u64,
    progress: &'a mut OnProgress<'p>,
    /// Unpacked directories, with the metadata that [`Self::finish`] sets.
    dirs: BTreeMap<Vec<u8>, Meta>,
    notes: Notes,
}

impl<'a, 'p> Unpacker<'a, 'p> {
    /// Returns an unpacker into `root`, which must be empty.
    pub(super) fn new(
        root: OwnedFd,
        limits: ImportLimits,
        progress: &'a mut OnProgress<'p>,
    ) -> Self {
        Self {
            root,
            limits,
            entries: 0,
            bytes: 0,
            reported_bytes: 0,
            progress,
            dirs: BTreeMap::from([(Vec::new(), default_dir_meta())]),
            notes: Notes::default(),
        }
    }

    pub(super) fn limits(&self) -> ImportLimits {
        self.limits
    }

    pub(super) fn notes(&mut self) -> &mut Notes {
        &mut self.notes
    }

    pub(super) fn add_note(&mut self, path: &[u8], note: &str) {
        self.notes.add(path, note);
    }

    pub(super) fn count_entry(&mut self) -> Result<(), ImageError> {
        self.entries += 1;
        match self.entries > self.limits.entries {
            true => Err(ImageError::TooLarge {
                why: format!("more than {} entries", self.limits.entries),
            }),
            false => Ok(()),
        }
    }

    /// Counts bytes against the limit and reports progress.
    pub(super) fn count_bytes(&mut self, n: u64) -> Result<(), ImageError> {
        self.bytes = self.bytes.saturating_add(n);
        if self.bytes > self.limits.bytes {
            return Err(ImageError::TooLarge {
                why: format!("more than {} bytes of files", self.limits.bytes),
            });
        }
        if self.bytes - self.reported_bytes >= PROGRESS_BYTES {
            self.reported_bytes = self.bytes;
            (self.progress)("unpacking", self.bytes, None);
        }
        Ok(())
    }

    /// Adds a regular file with the first `len` bytes of `content`.
    pub(super) fn add_file(
        &mut self,
        path: &[u8],
        meta: &Meta,
        len: u64,
        content: &mut dyn Read,
    ) -> Result<(), ImageError> {
        let fd = self.create_file(path)?;
        rustix::fs::ftruncate(&fd, len).map_err(|e| entry_error("size", path, e))?;
        let mut buf = vec![0; (len as usize).clamp(1, BUFFER_BYTES)];
        let mut at = 0;
        while at < len {
            let n = ((len - at) as usize).min(buf.len());
            content
                .read_exact(&mut buf[..n])
                .map_err(|e| damaged(format!("{}: {e}", display_path(path))))?;
            self.count_bytes(n as u64)?;
            // Zeros stay holes: the file already has its size.
            if !is_zero(&buf[..n]) {
                sys::write_all_at(fd.as_fd(), &buf[..n], at)
                    .map_err(|e| entry_error("write", path, e))?;
            }
            at += n as u64;
        }
        Ok(metadata::set_open(fd.as_fd(), meta, TreeKind::Image, path)?)
    }

    /// Creates an empty regular file, replacing any entry of that name.
    pub(super) fn create_file(&mut self, path: &[u8]) -> Result<OwnedFd, ImageError> {
        self.remove(path)?;
        let (up, name) = self.open_parent(path)?;
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(&up, name, flags, Mode::RUSR | Mode::WUSR)
            .map_err(|e| entry_error("make", path, e))
    }

    /// Forgets the metadata of a directory and of everything below it.
    fn forget_dirs(&mut self, path: &[u8]) {
        self.dirs.remove(path);
        let below = join(path, b"");
        let inside: Vec<Vec<u8>> = self
            .dirs
            .range(below.clone()..)
            .map(|(p, _)| p)
            .take_while(|p| p.starts_with(&below))
            .filter(|p| !p.is_empty())
            .cloned()
            .collect();
        for path in inside {
            self.dirs.remove(&path);
        }
    }

    /// Opens the directory of a path and returns it with the last name. Makes missing directories.
    fn open_parent<'n>(&mut self, path: &'n [u8]) -> Result<(OwnedFd, &'n [u8]), ImageError> {
        let (dir, name) = sys::split_path(path);
        match sys::open_beneath(self.root.as_fd(), dir) {
            Ok(fd) => return Ok((fd, name)),
            Err(Errno::NOENT) => {}
            Err(Errno::LOOP | Errno::NOTDIR | Errno::XDEV) => {
                return Err(refused(path, NOT_A_DIRECTORY));
            }
            Err(e) => return Err(entry_error("open", dir, e)),
        }
        let root = sys::open_beneath(self.root.as_fd(), b"");
        let mut at = root.map_err(|e| entry_error("open", b"", e))?;
        let mut made: Vec<u8> = Vec::new();
        for part in dir.split(|b| *b == b'/') {
            made = join(&made, part);
            match rustix::fs::mkdirat(&at, part, Mode::RWXU) {
                Ok(()) => {
                    self.count_entry()?;
                    self.dirs.insert(made.clone(), default_dir_meta());
                }
                Err(Errno::EXIST) => {}
                Err(e) => return Err(entry_error("make directory", &made, e)),
            }
            at = sys::open_dir(at.as_fd(), part).map_err(|e| match e {
                Errno::LOOP | Errno::NOTDIR => refused(path, NOT_A_DIRECTORY),
                e => entry_error("open", &made, e),
            })?;
        }
        Ok((at, name))
    }

    /// Sets the metadata of all directories, innermost first, and returns the notes.
    pub(super) fn finish(self) -> Result<Vec<String>, ImageError> {
        for (path, meta) in self.dirs.iter().rev() {
            let fd = sys::open_beneath(self.root.as_fd(), path)
                .map_err(|e| entry_error("open", path, e))?;
            metadata::set_open(fd.as_fd(), meta, TreeKind::Image, path)?;
        }
        Ok(self.notes.into_lines())
    }
}

impl Root for Unpacker<'_, '_> {
    fn look_up(&self, path: &[u8]) -> Result<Found, ImageError> {
        if path.is_empty() {
            return Ok(Found::Dir);
        }
        let (dir, name) = sys::split_path(path);
        let found = sys::open_beneath(self.root.as_fd(), dir).and_then(|up| {
            Ok(match sys::stat_at(up.as_fd(), name)?.kind {
                FileType::Directory => Found::Dir,
                FileType::Symlink => {
                    Found::Link(rustix::fs::readlinkat(&up, name, Vec::new())?.into_bytes())
                }
                _ => Found::Other,
            })
        });
        match found {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(Found::Nothing),
            found => found.map_err(|e| entry_error("stat", path, e)),
        }
    }

    fn add_dir(&mut self, path: &[u8], meta: Meta) -> Result<(), ImageError> {
        if !path.is_empty() {
            let (up, name) = self.open_parent(path)?;
            match sys::stat_at(up.as_fd(), name) {
                Ok(s) if s.kind == FileType::Directory => {}
                Ok(_) => {
                    self.remove(path)?;
                    make_dir(&up, name, path)?;
                }
                Err(Errno::NOENT) => make_dir(&up, name, path)?,
                Err(e) => return Err(entry_error("stat", path, e)),
            }
        }
        self.dirs.insert(path.to_vec(), meta);
        Ok(())
    }

    fn add_symlink(&mut self, path: &[u8], target: &[u8], meta: &Meta) -> Result<(), ImageError> {
        self.remove(path)?;
        let (up, name) = self.open_parent(path)?;
        rustix::fs::symlinkat(target, &up, name).map_err(|e| entry_error("make link", path, e))?;
        set_entry(up.as_fd(), name, true, meta, path)
    }

    fn add_fifo(&mut self, path: &[u8], meta: &Meta) -> Result<(), ImageError> {
        self.remove(path)?;
        let (up, name) = self.open_parent(path)?;
        rustix::fs::mknodat(&up, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)
            .map_err(|e| entry_error("make fifo", path, e))?;
        set_entry(up.as_fd(), name, false, meta, path)
    }

    fn add_hard_link(&mut self, path: &[u8], target: &[u8]) -> Result<(), ImageError> {
        let (from, first) = self.open_parent(target)?;
        self.remove(path)?;
        let (up, name) = self.open_parent(path)?;
        rustix::fs::linkat(&from, first, &up, name, AtFlags::empty())
            .map_err(|e| entry_error("make hard link", path, e))
    }

    fn remove(&mut self, path: &[u8]) -> Result<(), ImageError> {
        let (up, name) = self.open_parent(path)?;
        match sys::stat_at(up.as_fd(), name) {
            Err(Errno::NOENT) => Ok(()),
            Err(e) => Err(entry_error("stat", path, e)),
            Ok(s) if s.kind == FileType::Directory => {
                let fd =
                    sys::open_dir(up.as_fd(), name).map_err(|e| entry_error("open", path, e))?;
                remove_contents(fd)?;
                self.forget_dirs(path);
                rustix::fs::unlinkat(&up, name, AtFlags::REMOVEDIR)
                    .map_err(|e| entry_error("remove", path, e))
            }
            Ok(_) => rustix::fs::unlinkat(&up, name, AtFlags::empty())
                .map_err(|e| entry_error("remove", path, e)),
        }
    }

    fn clear_dir(&mut self, path: &[u8]) -> Result<(), ImageError> {
        match sys::open_beneath(self.root.as_fd(), path) {
            Ok(fd) => {
                remove_contents(fd)?;
                let meta = self.dirs.get(path).cloned();
                self.forget_dirs(path);
                let meta = meta.unwrap_or_else(default_dir_meta);
                self.dirs.insert(path.to_vec(), meta);
                Ok(())
            }
            // The layer's directory may replace a file or a symbolic link.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(()),
            Err(e) => Err(entry_error("open", path, e)),
        }
    }
}

fn make_dir(up: &OwnedFd, name: &[u8], path: &[u8]) -> Result<(), ImageError> {
    rustix::fs::mkdirat(up, name, Mode::RWXU).map_err(|e| entry_error("make directory", path, e))
}

fn set_entry(
    dir: BorrowedFd<'_>,
    name: &[u8],
    is_link: bool,
    meta: &Meta,
    path: &[u8],
) -> Result<(), ImageError> {
    let entry = UnopenedEntry {
        dir,
        name,
        is_link,
        path,
    };
    Ok(metadata::set_entry(entry, meta, TreeKind::Image)?)
}
