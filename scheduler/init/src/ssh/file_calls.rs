//! The work on files behind the requests of SFTP that take more than one system call.

use super::packet::Attributes;
use crate::users::find_user;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, chown, fchown, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const COPY_BYTES: u64 = 256 << 10;

/// Like [`resolve_path`], for a path that may begin with `~` or `~USER`.
pub(super) fn expand_path(path: &Path) -> io::Result<PathBuf> {
    let mut parts = path.iter();
    let home = match parts
        .next()
        .and_then(|first| first.to_str()?.strip_prefix('~'))
    {
        None => return resolve_path(path),
        // The server runs in the home directory of its user.
        Some("") => ".".to_owned(),
        Some(user) => {
            find_user(user)
                .map_err(|why| io::Error::new(ErrorKind::NotFound, why))?
                .home
        }
    };
    resolve_path(&Path::new(&home).join(parts))
}

/// Copies a range of bytes to `offset` in another file.
pub(super) fn copy_range(from: &File, range: Range<u64>, to: &File, offset: u64) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES as usize];
    for start in range.clone().step_by(buffer.len()) {
        let piece = &mut buffer[..COPY_BYTES.min(range.end - start) as usize];
        from.read_exact_at(piece, start)?;
        to.write_all_at(piece, offset.saturating_add(start - range.start))?;
    }
    Ok(())
}

/// Makes a path absolute and follows its links. Its last part may be missing: `scp -r` asks for the
/// directory that it is about to make.
pub(super) fn resolve_path(path: &Path) -> io::Result<PathBuf> {
    let path = Path::new(".").join(path);
    match (fs::canonicalize(&path), path.parent(), path.file_name()) {
        (Err(e), Some(parent), Some(name)) if e.kind() == ErrorKind::NotFound => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

/// The owner changes before the mode, because a new owner clears the set-id bits.
pub(super) fn set_on_path(path: &Path, wished: &Attributes) -> io::Result<()> {
    if let Some(size) = wished.size {
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_NONBLOCK);
        options.open(path)?.set_len(size)?;
    }
    if let Some((uid, gid)) = wished.owner {
        chown(path, Some(uid), Some(gid))?;
    }
    if let Some(mode) = wished.mode {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    set_times(path, wished, AtFlags::empty())
}

/// Like [`set_on_path`], but changes a symbolic link itself, which has no size or mode to set.
pub(super) fn set_on_link(path: &Path, wished: &Attributes) -> io::Result<()> {
    if !fs::symlink_metadata(path)?.is_symlink() {
        return set_on_path(path, wished);
    }
    if wished.size.is_some() || wished.mode.is_some() {
        return Err(ErrorKind::Unsupported.into());
    }
    if let Some((uid, gid)) = wished.owner {
        lchown(path, Some(uid), Some(gid))?;
    }
    set_times(path, wished, AtFlags::SYMLINK_NOFOLLOW)
}

fn set_times(path: &Path, wished: &Attributes, flags: AtFlags) -> io::Result<()> {
    if let Some((accessed, modified)) = wished.times {
        let time = |seconds: u32| Timespec {
            tv_sec: seconds.into(),
            tv_nsec: 0,
        };
        let times = Timestamps {
            last_access: time(accessed),
            last_modification: time(modified),
        };
        rustix::fs::utimensat(CWD, path, &times, flags)?;
    }
    Ok(())
}

pub(super) fn set_on_file(file: &File, wished: &Attributes) -> io::Result<()> {
    if let Some(size) = wished.size {
        file.set_len(size)?;
    }
    if let Some((uid, gid)) = wished.owner {
        fchown(file, Some(uid), Some(gid))?;
    }
    if let Some(mode) = wished.mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    if let Some((accessed, modified)) = wished.times {
        let time = |seconds: u32| UNIX_EPOCH + Duration::from_secs(seconds.into());
        let times = FileTimes::new().set_accessed(time(accessed));
        file.set_times(times.set_modified(time(modified)))?;
    }
    Ok(())
}

/// Returns the fields of `statvfs` in the order of OpenSSH's extension.
pub(super) fn measure_space(path: &Path) -> io::Result<[u64; 11]> {
    let space = rustix::fs::statvfs(path)?;
    Ok([
        space.f_bsize,
        space.f_frsize,
        space.f_blocks,
        space.f_bfree,
        space.f_bavail,
        space.f_files,
        space.f_ffree,
        space.f_favail,
        space.f_fsid,
        // The extension knows two flags, with the bits that Linux has: read-only and nosuid.
        space.f_flag.bits() & 3,
        space.f_namemax,
    ])
}
