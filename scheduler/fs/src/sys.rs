//! System calls on directory entries, by descriptor and name, for the rest of this crate.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::fs::{
    AtFlags, FileType, IFlags, Mode, OFlags, RawDir, ResolveFlags, Statx, StatxFlags, XattrFlags,
};
use rustix::io::Errno;
use tidepool_proto::tree::{MAX_ENTRIES, Meta};

/// Inode flags (`FS_IOC_GETFLAGS`) that belong to a tree. The others describe how the file system
/// stores the file.
pub(crate) const KEPT_FLAGS: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::NODUMP)
    .union(IFlags::NOATIME)
    .union(IFlags::SYNC)
    .union(IFlags::DIRSYNC);
const STAT_FIELDS: StatxFlags = StatxFlags::BASIC_STATS.union(StatxFlags::BTIME);
const MAX_XATTR_LIST: usize = 1 << 16;
pub(crate) const MAX_XATTR_VALUE: usize = 1 << 16;
/// The lowest number of a duplicated descriptor: above those of the standard streams.
pub(crate) const MIN_FD: i32 = 3;
/// The most bytes of a path to open in one call; well below `PATH_MAX`.
const MAX_PATH_PIECE: usize = 3000;

/// The status of an inode, as `statx` returns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    pub(crate) kind: FileType,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    pub(crate) size: u64,
    /// Allocated space, in units of 512 bytes.
    pub(crate) blocks: u64,
    /// Times are seconds and nanoseconds since the Unix epoch.
    pub(crate) mtime: (i64, u32),
    pub(crate) ctime: (i64, u32),
    pub(crate) btime: (i64, u32),
    /// The access time equals the modification time.
    pub(crate) has_equal_times: bool,
    /// The major and minor number of a device file.
    pub(crate) rdev: (u32, u32),
}

impl Stat {
    fn of(s: &Statx) -> Self {
        Self {
            dev: rustix::fs::makedev(s.stx_dev_major, s.stx_dev_minor),
            ino: s.stx_ino,
            kind: FileType::from_raw_mode(s.stx_mode.into()),
            mode: u32::from(s.stx_mode) & 0o7777,
            uid: s.stx_uid,
            gid: s.stx_gid,
            nlink: s.stx_nlink,
            size: s.stx_size,
            blocks: s.stx_blocks,
            mtime: (s.stx_mtime.tv_sec, s.stx_mtime.tv_nsec),
            ctime: (s.stx_ctime.tv_sec, s.stx_ctime.tv_nsec),
            btime: (s.stx_btime.tv_sec, s.stx_btime.tv_nsec),
            has_equal_times: (s.stx_atime.tv_sec, s.stx_atime.tv_nsec)
                == (s.stx_mtime.tv_sec, s.stx_mtime.tv_nsec),
            rdev: (s.stx_rdev_major, s.stx_rdev_minor),
        }
    }

    /// Tells whether this is an overlay's mark of a removed name.
    pub(crate) fn is_whiteout(&self) -> bool {
        self.kind == FileType::CharacterDevice && self.rdev == (0, 0)
    }

    /// Tells whether a program may have set a directory's mtime. A change of its entries gives it
    /// an equal ctime, and leaves its atime.
    pub(crate) fn is_mtime_set(&self) -> bool {
        self.has_equal_times || self.mtime != self.ctime
    }

    /// Returns the metadata, without extended attributes and flags.
    pub(crate) fn meta(&self) -> Meta {
        Meta {
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            mtime_s: self.mtime.0,
            mtime_ns: self.mtime.1,
            xattrs: Vec::new(),
            flags: 0,
            identity: None,
        }
    }
}

/// Returns the status of an entry. Does not follow a symbolic link.
pub(crate) fn stat_at(dir: BorrowedFd<'_>, name: &[u8]) -> Result<Stat, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    rustix::fs::statx(dir, name, flags, STAT_FIELDS).map(|s| Stat::of(&s))
}

pub(crate) fn stat_fd(fd: BorrowedFd<'_>) -> Result<Stat, Errno> {
    rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, STAT_FIELDS).map(|s| Stat::of(&s))
}

fn open_noatime(dir: BorrowedFd<'_>, name: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::RDONLY;
    keep_atime(flags, |flags| {
        rustix::fs::openat(dir, name, flags, Mode::empty())
    })
}

/// Opens with `O_NOATIME`. A listing would otherwise make a directory look touched: see
/// [`Stat::is_mtime_set`].
fn keep_atime(
    flags: OFlags,
    open: impl Fn(OFlags) -> Result<OwnedFd, Errno>,
) -> Result<OwnedFd, Errno> {
    match open(flags | OFlags::NOATIME) {
        // `O_NOATIME` is refused for files of other users without `CAP_FOWNER`.
        Err(Errno::PERM) => open(flags),
        result => result,
    }
}

/// Opens a directory. Refuses a symbolic link.
pub(crate) fn open_dir(dir: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Errno> {
    open_noatime(dir, name, OFlags::DIRECTORY)
}

/// Opens a file for reading. Refuses a symbolic link; a fifo does not block.
pub(crate) fn open_file(dir: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Errno> {
    open_noatime(dir, name, OFlags::NONBLOCK | OFlags::NOCTTY)
}

/// Tells whether a directory with this inode number and generation lies below `root`.
///
/// Looks it up by an ext4 file handle. On other file systems the answer is no.
/// If the walk up from the directory fails, the answer is yes: the caller then reads everything.
pub(crate) fn has_directory_below(root: BorrowedFd<'_>, ino: u64, generation: u32) -> bool {
    let Some(mut at) = open_dir_by_inode(root, ino, generation) else {
        return false;
    };
    let Ok(wanted) = stat_fd(root) else {
        return true;
    };
    loop {
        let parent = rustix::fs::openat(&at, c"..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let (Ok(here), Ok(parent)) = (stat_fd(at.as_fd()), parent) else {
            return true;
        };
        if here.dev != wanted.dev {
            return false;
        }
        if here.ino == wanted.ino {
            return true;
        }
        // Only the topmost directory is its own parent.
        if stat_fd(parent.as_fd()).is_ok_and(|above| above.ino == here.ino) {
            return false;
        }
        at = parent;
    }
}

fn open_dir_by_inode(mount: BorrowedFd<'_>, ino: u64, generation: u32) -> Option<OwnedFd> {
    /// `struct file_handle` with ext4's contents.
    #[repr(C)]
    struct Handle {
        bytes: libc::c_uint,
        kind: libc::c_int,
        ino: u32,
        generation: u32,
    }
    const FILEID_INO32_GEN: libc::c_int = 1;
    let mut handle = Handle {
        bytes: 8,
        kind: FILEID_INO32_GEN,
        ino: u32::try_from(ino).ok()?,
        generation,
    };
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;
    // SAFETY: the handle outlives the call and is as long as it says; the result is a new
    // descriptor.
    unsafe {
        let fd = libc::open_by_handle_at(mount.as_raw_fd(), (&raw mut handle).cast(), flags);
        (fd >= 0).then(|| OwnedFd::from_raw_fd(fd))
    }
}

/// Opens the root directory of a walk. Follows symbolic links in `path`, which the caller gave.
pub(crate) fn open_root(path: &std::path::Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::RDONLY;
    keep_atime(flags, |flags| rustix::fs::open(path, flags, Mode::empty()))
}

/// Opens the directory at `path`, relative to `root`, through real directories only.
///
/// A path longer than `PATH_MAX` is opened in pieces.
pub(crate) fn open_beneath(root: BorrowedFd<'_>, path: &[u8]) -> Result<OwnedFd, Errno> {
    let mut at = rustix::io::fcntl_dupfd_cloexec(root, MIN_FD)?;
    let mut rest = path;
    while !rest.is_empty() {
        let take = match rest.len() {
            n if n <= MAX_PATH_PIECE => n,
            _ => match rest[..MAX_PATH_PIECE].iter().rposition(|b| *b == b'/') {
                Some(n) => n,
                None => return Err(Errno::NAMETOOLONG),
            },
        };
        let resolve = ResolveFlags::BENEATH
            | ResolveFlags::NO_SYMLINKS
            | ResolveFlags::NO_MAGICLINKS
            | ResolveFlags::NO_XDEV;
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::RDONLY;
        at = keep_atime(flags, |flags| {
            rustix::fs::openat2(at.as_fd(), &rest[..take], flags, Mode::empty(), resolve)
        })?;
        rest = rest[take..].strip_prefix(b"/").unwrap_or(&rest[take..]);
    }
    Ok(at)
}

/// Splits a path into its directory, empty for the root, and its last name.
pub(crate) fn split_path(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|b| *b == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

/// Returns the sorted names in a directory, without `.` and `..`. Reads from the beginning.
pub(crate) fn list_names(
    dir: BorrowedFd<'_>,
    buf: &mut Vec<MaybeUninit<u8>>,
) -> Result<Vec<Vec<u8>>, Errno> {
    rustix::fs::seek(dir, rustix::fs::SeekFrom::Start(0))?;
    buf.resize(1 << 16, MaybeUninit::uninit());
    let mut out = Vec::new();
    let mut entries = RawDir::new(dir, buf.as_mut_slice());
    while let Some(entry) = entries.next() {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            if out.len() >= MAX_ENTRIES {
                return Err(Errno::OVERFLOW);
            }
            out.push(name.to_vec());
        }
    }
    out.sort_unstable();
    Ok(out)
}

/// Returns the `KEPT_FLAGS` that an open file has. 0 if the file system has no flags.
pub(crate) fn read_flags(fd: BorrowedFd<'_>) -> Result<u32, Errno> {
    match rustix::fs::ioctl_getflags(fd) {
        Ok(flags) => Ok((flags & KEPT_FLAGS).bits()),
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => Ok(0),
        Err(e) => Err(e),
    }
}

/// Sets an open file's `KEPT_FLAGS` to `flags`. Its other flags stay.
pub(crate) fn set_flags(fd: BorrowedFd<'_>, flags: u32) -> Result<(), Errno> {
    let now = match rustix::fs::ioctl_getflags(fd) {
        Ok(now) => now,
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) if flags == 0 => {
            return Ok(());
        }
        Err(e) => return Err(e),
    };
    let want = (now - KEPT_FLAGS) | (IFlags::from_bits_retain(flags) & KEPT_FLAGS);
    match want == now {
        true => Ok(()),
        false => rustix::fs::ioctl_setflags(fd, want),
    }
}

const FS_IOC_GETVERSION: rustix::ioctl::Opcode =
    rustix::ioctl::opcode::read::<libc::c_long>(b'v', 1);

/// Returns the generation of an open file's inode, which differs when a number is reused. `None` if
/// the file system has no generations.
pub(crate) fn read_generation(fd: BorrowedFd<'_>) -> Option<u32> {
    // SAFETY: FS_IOC_GETVERSION writes an int, although its number says long; `Getter` has room for
    // a long.
    let value = unsafe {
        let get = rustix::ioctl::Getter::<FS_IOC_GETVERSION, [u32; 2]>::new();
        rustix::ioctl::ioctl(fd, get)
    };
    value.ok().map(|v| v[0])
}

/// Returns a path to the entry itself, for system calls that take no descriptor.
fn proc_path(dir: BorrowedFd<'_>, name: &[u8]) -> Result<CString, Errno> {
    let mut path = format!("/proc/self/fd/{}/", dir.as_raw_fd()).into_bytes();
    path.extend_from_slice(name);
    CString::new(path).map_err(|_| Errno::INVAL)
}

/// Extended attributes, name and value.
pub(crate) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// The inode whose extended attributes to read or set.
#[derive(Clone, Copy)]
pub(crate) enum XattrOf<'a> {
    Open(BorrowedFd<'a>),
    /// An entry that must not be opened: a symbolic link, device, fifo or socket.
    Entry(BorrowedFd<'a>, &'a [u8]),
}

/// Returns all extended attributes whose names `keep` accepts, sorted by name.
pub(crate) fn read_xattrs(of: XattrOf<'_>, keep: impl Fn(&[u8]) -> bool) -> Result<Xattrs, Errno> {
    let mut small = [0u8; 1024];
    let path = match of {
        XattrOf::Open(_) => CString::default(),
        XattrOf::Entry(dir, name) => proc_path(dir, name)?,
    };
    let list = |buf: &mut [u8]| match of {
        XattrOf::Open(fd) => rustix::fs::flistxattr(fd, buf),
        XattrOf::Entry(..) => rustix::fs::llistxattr(&path, buf),
    };
    let mut large;
    let listed: &[u8] = match list(&mut small) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        Ok(n) => &small[..n],
        Err(Errno::RANGE) => {
            large = vec![0u8; MAX_XATTR_LIST];
            let n = list(&mut large)?;
            &large[..n]
        }
        Err(e) => return Err(e),
    };
    let mut out = Vec::new();
    let mut value = Vec::new();
    for name in listed.split(|b| *b == 0).filter(|n| !n.is_empty()) {
        if !keep(name) {
            continue;
        }
        value.resize(MAX_XATTR_VALUE, 0u8);
        let got = match of {
            XattrOf::Open(fd) => rustix::fs::fgetxattr(fd, name, &mut value[..]),
            XattrOf::Entry(..) => rustix::fs::lgetxattr(&path, name, &mut value[..]),
        };
        match got {
            Ok(n) => out.push((name.to_vec(), value[..n].to_vec())),
            // Removed since it was listed, or not readable here.
            Err(Errno::NODATA) => {}
            Err(e) => return Err(e),
        }
    }
    out.sort_unstable();
    Ok(out)
}

pub(crate) fn set_xattr(of: XattrOf<'_>, name: &[u8], value: &[u8]) -> Result<(), Errno> {
    match of {
        XattrOf::Open(fd) => rustix::fs::fsetxattr(fd, name, value, XattrFlags::empty()),
        XattrOf::Entry(dir, entry) => {
            let path = proc_path(dir, entry)?;
            rustix::fs::lsetxattr(&path, name, value, XattrFlags::empty())
        }
    }
}

pub(crate) fn remove_xattr(fd: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    match rustix::fs::fremovexattr(fd, name) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        result => result,
    }
}

/// Fills `buf` from position `at`. Returns `false` if the file ends before.
pub(crate) fn read_exact_at(
    fd: BorrowedFd<'_>,
    mut buf: &mut [u8],
    mut at: u64,
) -> Result<bool, Errno> {
    while !buf.is_empty() {
        match rustix::io::pread(fd, &mut *buf, at) {
            Ok(0) => return Ok(false),
            Ok(n) => {
                buf = &mut buf[n..];
                at += n as u64;
            }
            Err(Errno::INTR) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(true)
}

/// Writes all of `buf` at position `at`.
pub(crate) fn write_all_at(fd: BorrowedFd<'_>, mut buf: &[u8], mut at: u64) -> Result<(), Errno> {
    while !buf.is_empty() {
        match rustix::io::pwrite(fd, buf, at) {
            Ok(0) => return Err(Errno::IO),
            Ok(n) => {
                buf = &buf[n..];
                at += n as u64;
            }
            Err(Errno::INTR) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
