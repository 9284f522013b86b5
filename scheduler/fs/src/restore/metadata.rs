//! Sets the metadata of an inode, for restores, merges and imports of images.
//!
//! The order is owner, mode, extended attributes, times. The owner comes first because changing it
//! clears set-id bits and capabilities.

use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, Gid, Mode, Timespec, Timestamps, Uid};
use tidepool_proto::tree::Meta;

use super::error::{RestoreError, io_error};
use crate::capture::{TreeKind, display_path, keeps_xattr};
use crate::sys::{self, XattrOf};

/// An entry that must not be opened: a symbolic link, device, fifo or socket.
pub(crate) struct UnopenedEntry<'a> {
    pub(crate) dir: BorrowedFd<'a>,
    pub(crate) name: &'a [u8],
    pub(crate) is_link: bool,
    /// The path from the root, for errors.
    pub(crate) path: &'a [u8],
}

/// Sets the metadata of an open file or directory, except `meta.flags`. Attributes that `meta`
/// lacks stay, apart from capabilities, which the change of owner clears.
pub(crate) fn set_open(
    fd: BorrowedFd<'_>,
    meta: &Meta,
    kind: TreeKind,
    path: &[u8],
) -> Result<(), RestoreError> {
    let (uid, gid) = (Uid::from_raw(meta.uid), Gid::from_raw(meta.gid));
    rustix::fs::fchown(fd, Some(uid), Some(gid)).map_err(|e| io_error("set owner of", path, e))?;
    rustix::fs::fchmod(fd, Mode::from_raw_mode(meta.mode))
        .map_err(|e| io_error("set mode of", path, e))?;
    set_xattrs(XattrOf::Open(fd), meta, kind, path)?;
    rustix::fs::futimens(fd, &mtime_of(meta)).map_err(|e| io_error("set times of", path, e))
}

/// Sets the metadata of an entry that must not be opened. Inherited ACLs stay.
pub(crate) fn set_entry(
    entry: UnopenedEntry<'_>,
    meta: &Meta,
    kind: TreeKind,
) -> Result<(), RestoreError> {
    let UnopenedEntry {
        dir, name, path, ..
    } = entry;
    let (uid, gid) = (Uid::from_raw(meta.uid), Gid::from_raw(meta.gid));
    let nofollow = AtFlags::SYMLINK_NOFOLLOW;
    rustix::fs::chownat(dir, name, Some(uid), Some(gid), nofollow)
        .map_err(|e| io_error("set owner of", path, e))?;
    if !entry.is_link {
        rustix::fs::chmodat(dir, name, Mode::from_raw_mode(meta.mode), AtFlags::empty())
            .map_err(|e| io_error("set mode of", path, e))?;
    }
    set_xattrs(XattrOf::Entry(dir, name), meta, kind, path)?;
    rustix::fs::utimensat(dir, name, &mtime_of(meta), nofollow)
        .map_err(|e| io_error("set times of", path, e))
}

fn set_xattrs(
    of: XattrOf<'_>,
    meta: &Meta,
    kind: TreeKind,
    path: &[u8],
) -> Result<(), RestoreError> {
    for (name, value) in &meta.xattrs {
        let shown_name = String::from_utf8_lossy(name);
        // `keeps_xattr` lets `metacopy` pass, but such a file has its data in a lower layer.
        if !keeps_xattr(kind, name) || name.as_slice() == b"trusted.overlay.metacopy" {
            return Err(RestoreError::Unsupported {
                path: display_path(path),
                why: format!("the extended attribute {shown_name}"),
            });
        }
        sys::set_xattr(of, name, value)
            .map_err(|e| io_error(format!("set extended attribute {shown_name} of"), path, e))?;
    }
    Ok(())
}

/// Returns the times to set: the mtime, and the atime left as it is.
fn mtime_of(meta: &Meta) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: meta.mtime_s,
            tv_nsec: meta.mtime_ns.into(),
        },
    }
}
