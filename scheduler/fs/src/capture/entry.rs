//! Captures one entry of a directory: its metadata and, for a file, its content.
//!
//! `walk` and `refresh` call it for each entry that they read. Restores, merges and the import of
//! images also use `keeps_xattr`.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use rustix::fs::FileType;
use rustix::io::Errno;
use tidepool_proto::tree::{
    IDENTITY_XATTR, Identity, InodeTimes, Kind, MAX_TARGET, Meta, TIMES_XATTR,
};

use super::content::{OpenFile, ReadContent};
use super::context::{
    CaptureContext, CaptureError, CaptureOptions, TreeKind, changed_error, display_path, io_error,
};
use super::reserved_space::find_reserved;
use crate::index::Leaf;
use crate::overlay_flags::{FLAGS_XATTR, decode_flags};
use crate::sys::{self, Stat, XattrOf};

/// The overlay's note of the image's file from which a file was copied.
pub(crate) const ORIGIN_XATTR: &[u8] = b"trusted.overlay.origin";

/// Tells whether an extended attribute belongs to a tree.
///
/// Attributes of the host's security modules and of the overlay's own bookkeeping do not.
pub(crate) fn keeps_xattr(kind: TreeKind, name: &[u8]) -> bool {
    if let Some(overlay) = name.strip_prefix(b"trusted.overlay.".as_slice()) {
        // `trusted.overlay.overlay.*` belongs to an overlay that the sandbox itself mounted.
        // `metacopy` passes only so that `read_xattrs` sees it and refuses the file.
        return match kind {
            TreeKind::Image => false,
            TreeKind::Upper => {
                matches!(overlay, b"opaque" | b"redirect" | b"whiteout" | b"metacopy")
                    || overlay.starts_with(b"overlay.")
            }
        };
    }
    let host = [
        b"security.selinux".as_slice(),
        b"security.ima",
        b"security.evm",
        // Earlier releases write these to the disk, where they go stale.
        IDENTITY_XATTR,
        TIMES_XATTR,
    ];
    !host.contains(&name) && !name.starts_with(b"security.SMACK64")
}

impl CaptureContext<'_> {
    /// Captures an entry that is not a directory.
    pub(super) fn capture_leaf(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        stat: &Stat,
        path: &[u8],
    ) -> Result<Arc<Leaf>, CaptureError> {
        let has_other_names = stat.nlink > 1 && !stat.is_whiteout();
        if has_other_names && let Some(leaf) = self.hard_linked.get(&stat.ino) {
            return Ok(leaf.clone());
        }
        let (meta, kind) = match stat.kind {
            FileType::RegularFile => self.capture_file(dir, name, stat, path)?,
            _ => {
                let kind = read_special_kind(dir, name, stat, path)?;
                (self.read_special_meta(dir, name, stat, path)?, kind)
            }
        };
        let leaf = Arc::new(Leaf {
            ino: stat.ino,
            meta,
            kind,
        });
        if has_other_names {
            self.hard_linked.insert(stat.ino, leaf.clone());
        }
        Ok(leaf)
    }

    pub(crate) fn read_meta(
        &mut self,
        fd: BorrowedFd<'_>,
        stat: &Stat,
        path: &[u8],
    ) -> Result<Meta, CaptureError> {
        let mut meta = self.read_attributes(XattrOf::Open(fd), stat, path)?;
        meta.flags |= sys::read_flags(fd).map_err(|e| io_error("read flags of", path, e))?;
        Ok(meta)
    }

    /// Reads the metadata of an entry that must not be opened.
    fn read_special_meta(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        stat: &Stat,
        path: &[u8],
    ) -> Result<Meta, CaptureError> {
        // All whiteouts of a mount are one inode, whose metadata means nothing.
        if stat.is_whiteout() {
            return Ok(Meta::default());
        }
        Ok(Meta {
            // The permission bits of a symbolic link mean nothing and cannot be set.
            mode: match stat.kind {
                FileType::Symlink => 0o777,
                _ => stat.mode,
            },
            ..self.read_attributes(XattrOf::Entry(dir, name), stat, path)?
        })
    }

    /// Returns the metadata with extended attributes and identity, but only the overlay's flags.
    fn read_attributes(
        &mut self,
        of: XattrOf<'_>,
        stat: &Stat,
        path: &[u8],
    ) -> Result<Meta, CaptureError> {
        let CaptureOptions { kind, identities } = self.options;
        let is_wanted = |name: &[u8]| match name {
            ORIGIN_XATTR => identities,
            FLAGS_XATTR => matches!(kind, TreeKind::Upper),
            _ => keeps_xattr(kind, name),
        };
        let mut xattrs = sys::read_xattrs(of, is_wanted)
            .map_err(|e| io_error("read extended attributes of", path, e))?;
        if xattrs.iter().any(|(k, _)| k == b"trusted.overlay.metacopy") {
            return Err(CaptureError::Unsupported {
                path: display_path(path),
                why: "its data is in the lower layer (overlay mounted with metacopy=on)".into(),
            });
        }
        let [origin, flags] = [ORIGIN_XATTR, FLAGS_XATTR].map(|wanted| {
            let at = xattrs.iter().position(|(name, _)| name == wanted);
            at.map(|at| xattrs.remove(at).1)
        });
        let is_dir = stat.kind == FileType::Directory;
        let times = Some(InodeTimes {
            changed: stat.ctime,
            born: stat.btime,
            is_copied_dir: is_dir && origin.is_some(),
        });
        // The overlay finds the original of a directory by its path.
        let origin = origin.filter(|_| !is_dir).unwrap_or_default();
        let inode = stat.ino;
        Ok(Meta {
            xattrs,
            flags: flags.as_deref().map_or(0, decode_flags),
            identity: identities.then_some(Identity {
                inode,
                origin,
                times,
                reserved: Vec::new(),
            }),
            ..stat.meta()
        })
    }

    fn capture_file(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        stat: &Stat,
        path: &[u8],
    ) -> Result<(Meta, Kind), CaptureError> {
        let fd = sys::open_file(dir, name).map_err(|e| match e {
            // A socket has taken the file's name.
            Errno::NXIO => changed_error(path),
            e => io_error("open", path, e),
        })?;
        let check_unchanged = || {
            let now = sys::stat_fd(fd.as_fd()).map_err(|e| io_error("stat", path, e))?;
            // `blocks` changes when data is written back, and the access time by a read.
            let comparable = Stat {
                blocks: stat.blocks,
                has_equal_times: stat.has_equal_times,
                ..now
            };
            match comparable == *stat {
                true => Ok(now.blocks),
                false => Err(changed_error(path)),
            }
        };
        // Before reading: another kind of file may have taken the name since.
        check_unchanged()?;
        let mut meta = self.read_meta(fd.as_fd(), stat, path)?;
        let ReadContent { content, data } = self.capture_content(OpenFile {
            fd: fd.as_fd(),
            stat,
            path,
        })?;
        // During a writeback, the count of blocks is too low for a moment.
        let taken_bytes = check_unchanged()?.max(stat.blocks) * 512;
        if let Some(identity) = &mut meta.identity {
            identity.reserved = find_reserved(fd.as_fd(), stat.size, taken_bytes, &data)
                .map_err(|e| io_error("list the blocks of", path, e))?;
        }
        // `encode` assigns link groups once all names are known.
        let link_group = None;
        Ok((
            meta,
            Kind::File {
                content,
                link_group,
            },
        ))
    }
}

/// Reads the kind of an entry that is neither a directory nor a regular file.
fn read_special_kind(
    dir: BorrowedFd<'_>,
    name: &[u8],
    stat: &Stat,
    path: &[u8],
) -> Result<Kind, CaptureError> {
    let unsupported = |why: String| CaptureError::Unsupported {
        path: display_path(path),
        why,
    };
    let (major, minor) = stat.rdev;
    match stat.kind {
        FileType::Symlink => {
            let target = rustix::fs::readlinkat(dir, name, Vec::new())
                .map_err(|e| match e {
                    // It is no link any more.
                    Errno::INVAL => changed_error(path),
                    e => io_error("read link", path, e),
                })?
                .into_bytes();
            match target.len() {
                1..=MAX_TARGET => Ok(Kind::Symlink { target }),
                len => Err(unsupported(format!("a link target of {len} bytes"))),
            }
        }
        FileType::CharacterDevice => Ok(Kind::CharDevice { major, minor }),
        FileType::BlockDevice => Ok(Kind::BlockDevice { major, minor }),
        FileType::Fifo => Ok(Kind::Fifo),
        FileType::Socket => Ok(Kind::Socket),
        _ => Err(unsupported("an unknown kind of file".into())),
    }
}
