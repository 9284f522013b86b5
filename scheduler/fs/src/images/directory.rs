//! Copies a directory into an [`Unpacker`], for `images::import`.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::FileType;
use rustix::io::Errno;
use tidepool_proto::tree::Meta;

use super::error::{ImageError, entry_error, io_error};
use super::notes::Notes;
use super::root::Root;
use super::unpacker::Unpacker;
use crate::capture::{TreeKind, keeps_xattr};
use crate::dir_stack::DirStack;
use crate::file_parts::{FilePart, ReadError, read_parts};
use crate::index::join;
use crate::restore::metadata;
use crate::sys::{self, Stat, XattrOf};

/// A directory whose subdirectories are still to be copied.
struct Level {
    path: Vec<u8>,
    subdirs: Vec<Vec<u8>>,
}

/// Copies everything below `source`, except mounts, sockets and devices.
pub(super) fn copy_dir(source: &Path, out: &mut Unpacker<'_, '_>) -> Result<(), ImageError> {
    let root = sys::open_root(source)
        .map_err(|e| io_error(format!("cannot open {}", source.display()))(e.into()))?;
    let stat = sys::stat_fd(root.as_fd()).map_err(|e| entry_error("stat", b"", e))?;
    let mut copy = DirectoryCopy {
        out,
        dev: stat.dev,
        first_names: HashMap::new(),
        read_buf: Vec::new(),
        dir_buf: Vec::new(),
    };
    let mut stack = DirStack::new(root).map_err(|e| entry_error("stat", b"", e))?;
    let mut levels = vec![copy.copy_files(&stack, Vec::new())?];
    while let Some(level) = levels.last_mut() {
        let Some(name) = level.subdirs.pop() else {
            let done = levels.pop();
            if !levels.is_empty() {
                let path = done.map(|l| l.path).unwrap_or_default();
                stack.pop().map_err(|e| entry_error("leave", &path, e))?;
            }
            continue;
        };
        let path = join(&level.path, &name);
        let up = stack.top().map_err(|e| entry_error("open", &path, e))?;
        let fd = sys::open_dir(up, &name).map_err(|e| entry_error("open", &path, e))?;
        stack.push(fd).map_err(|e| entry_error("open", &path, e))?;
        levels.push(copy.copy_files(&stack, path)?);
    }
    Ok(())
}

struct DirectoryCopy<'o, 'a, 'p> {
    out: &'o mut Unpacker<'a, 'p>,
    dev: u64,
    /// The first copied path of each hard-linked inode.
    first_names: HashMap<u64, Vec<u8>>,
    read_buf: Vec<u8>,
    dir_buf: Vec<MaybeUninit<u8>>,
}

impl DirectoryCopy<'_, '_, '_> {
    /// Copies the top directory of the stack with its files, and lists its subdirectories.
    fn copy_files(&mut self, stack: &DirStack, path: Vec<u8>) -> Result<Level, ImageError> {
        let fd = stack.top().map_err(|e| entry_error("open", &path, e))?;
        let stat = sys::stat_fd(fd).map_err(|e| entry_error("stat", &path, e))?;
        self.out.count_entry()?;
        let meta = read_meta(XattrOf::Open(fd), &stat, &path, self.out.notes())?;
        self.out.add_dir(&path, meta)?;
        let mut subdirs = Vec::new();
        if stat.dev != self.dev {
            self.out
                .add_note(&path, "a mount point, imported as an empty directory");
            return Ok(Level { path, subdirs });
        }
        for name in
            sys::list_names(fd, &mut self.dir_buf).map_err(|e| entry_error("list", &path, e))?
        {
            let at = join(&path, &name);
            let stat = sys::stat_at(fd, &name).map_err(|e| entry_error("stat", &at, e))?;
            if stat.kind == FileType::Directory {
                subdirs.push(name);
            } else if stat.dev != self.dev {
                self.out.add_note(&at, "a mounted file, left out");
            } else {
                self.out.count_entry()?;
                self.copy_entry(fd, &name, &stat, &at)?;
            }
        }
        // The copy takes them from the end.
        subdirs.reverse();
        Ok(Level { path, subdirs })
    }

    fn copy_entry(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        stat: &Stat,
        path: &[u8],
    ) -> Result<(), ImageError> {
        match stat.kind {
            FileType::RegularFile => {
                if stat.nlink > 1 {
                    if let Some(first) = self.first_names.get(&stat.ino) {
                        return self.out.add_hard_link(path, first);
                    }
                    self.first_names.insert(stat.ino, path.to_vec());
                }
                self.copy_file(dir, name, path)
            }
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(dir, name, Vec::new())
                    .map_err(|e| entry_error("read link", path, e))?;
                let meta = read_meta(XattrOf::Entry(dir, name), stat, path, self.out.notes())?;
                self.out.add_symlink(path, target.as_bytes(), &meta)
            }
            FileType::Fifo => {
                let meta = read_meta(XattrOf::Entry(dir, name), stat, path, self.out.notes())?;
                self.out.add_fifo(path, &meta)
            }
            FileType::Socket => {
                self.out.add_note(path, "a socket, left out");
                Ok(())
            }
            _ => {
                self.out.add_note(path, "a device, left out");
                Ok(())
            }
        }
    }

    /// Copies a regular file: as a reflink if the file system can, else by its data. Holes stay.
    fn copy_file(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        path: &[u8],
    ) -> Result<(), ImageError> {
        let fd = sys::open_file(dir, name).map_err(|e| entry_error("open", path, e))?;
        let stat = sys::stat_fd(fd.as_fd()).map_err(|e| entry_error("stat", path, e))?;
        if stat.kind != FileType::RegularFile {
            return Err(entry_error("open", path, Errno::STALE));
        }
        let meta = read_meta(XattrOf::Open(fd.as_fd()), &stat, path, self.out.notes())?;
        let to = self.out.create_file(path)?;
        if rustix::fs::ioctl_ficlone(&to, &fd).is_ok() {
            self.out.count_bytes(stat.size)?;
        } else {
            rustix::fs::ftruncate(&to, stat.size).map_err(|e| entry_error("size", path, e))?;
            let out = &mut *self.out;
            read_parts(fd.as_fd(), &stat, &mut self.read_buf, |part| match part {
                FilePart::Hole { .. } => Ok(()),
                FilePart::Data { at, bytes } => {
                    sys::write_all_at(to.as_fd(), bytes, at)
                        .map_err(|e| entry_error("copy", path, e))?;
                    out.count_bytes(bytes.len() as u64)
                }
            })
            .map_err(|e| match e {
                ReadError::Io(e) => entry_error("copy", path, e),
                ReadError::Truncated => entry_error("copy", path, Errno::STALE),
                ReadError::Consumer(e) => e,
            })?;
        }
        Ok(metadata::set_open(
            to.as_fd(),
            &meta,
            TreeKind::Image,
            path,
        )?)
    }
}

fn read_meta(
    of: XattrOf<'_>,
    stat: &Stat,
    path: &[u8],
    notes: &mut Notes,
) -> Result<Meta, ImageError> {
    let xattrs = sys::read_xattrs(of, |name| keeps_xattr(TreeKind::Image, name))
        .map_err(|e| entry_error("read extended attributes of", path, e))?;
    let mut meta = Meta {
        xattrs,
        ..stat.meta()
    };
    notes.limit_owner(&mut meta, path);
    Ok(meta)
}
