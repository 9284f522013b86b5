//! Re-arms files, so that their next change raises an event again. The host daemon and the effect
//! fuzzer call this.
//!
//! Stores to a dirty mapped page raise no event, and neither does a second change within one clock
//! tick. Call this between the reading and the capture, while the sandbox is frozen: freeze,
//! [`take`](crate::Inspector::take), re-arm, capture, thaw.
//!
//! `docs/design/02-change-times-and-rearming.md` explains why this is enough.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxFlags};

use super::mappings::{MappedRange, shared_mappings};

/// More than one clock tick on every kernel; the longest is 10 ms.
const MAX_TICK: Duration = Duration::from_millis(11);

/// Pause between two looks at the clock.
const CLOCK_POLL: Duration = Duration::from_micros(300);

const MAX_OPEN_ATTEMPTS: u32 = 64;

/// The moment of a reading, in seconds and nanoseconds of a clock that ticks with change times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment(i64, i64);

impl Moment {
    /// Returns the current moment. Call it after the reading.
    #[must_use]
    pub fn now() -> Self {
        // This clock ticks together with that of change times, and nobody can set it.
        let now = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse);
        Self(now.tv_sec, now.tv_nsec)
    }

    /// Waits for the rest of this clock tick. Change times set afterwards differ from all earlier
    /// ones, so the sandbox's next change of any inode raises an event.
    pub fn outlast(self) {
        let began = Instant::now();
        while self == Self::now() && began.elapsed() < MAX_TICK {
            std::thread::sleep(CLOCK_POLL);
        }
    }
}

/// Re-arms one open file of the upper directory. It has to be open for reading, not with `O_PATH`.
///
/// # Errors
/// The kernel's error. Treat the file as dirty at the next turn.
pub fn file(fd: impl AsFd) -> io::Result<()> {
    let fd = fd.as_fd();
    query_change_time(fd)?;
    write_back(fd)
}

/// Re-arms files by their paths relative to the upper directory, and ignores missing ones.
///
/// Returns the files that could not be re-armed, with the reason: treat them as dirty at the next
/// turn. No path leaves the directory, and symbolic links are not followed.
///
/// # Errors
/// The upper directory cannot be opened.
pub fn paths<P: AsRef<Path>>(
    upper: &Path,
    relative: impl IntoIterator<Item = P>,
) -> io::Result<Vec<(PathBuf, io::Error)>> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = rustix::fs::open(upper, flags, Mode::empty())?;
    let mut failed = Vec::new();
    for path in relative {
        let path = path.as_ref();
        match rearm_beneath(root.as_fd(), path) {
            Ok(()) => {}
            // The file is gone, or one of its directories was replaced.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) => {}
            Err(e) => failed.push((path.to_owned(), e)),
        }
    }
    Ok(failed)
}

/// Re-arms every file that these processes have mapped shared, and ignores processes that have
/// ended.
///
/// `root` is the mount point of the overlay as the mappings name it: `/` if it is the root of the
/// sandbox's mount namespace. A file that has no name in the upper directory is synced, which waits
/// for the device.
///
/// Returns the mappings that could not be re-armed, with the reason. If there are any, treat every
/// file as dirty at the next turn.
///
/// # Errors
/// The upper directory cannot be opened, or the mappings of a process cannot be read.
pub fn mapped(
    upper: &Path,
    root: &Path,
    pids: impl IntoIterator<Item = u32>,
) -> io::Result<Vec<(PathBuf, io::Error)>> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let upper = rustix::fs::open(upper, flags, Mode::empty())?;
    let mut failed = Vec::new();
    let mut done = HashSet::new();
    for pid in pids {
        for mapped in shared_mappings(pid)? {
            match rearm_mapping(upper.as_fd(), root, &mapped, &mut done) {
                Ok(()) => {}
                // The file was unmapped meanwhile, or the process has ended.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => failed.push((mapped.mapping.path, e)),
            }
        }
    }
    Ok(failed)
}

/// Re-arms one mapped file, unless its device and inode are in `done`.
fn rearm_mapping(
    upper: BorrowedFd<'_>,
    root: &Path,
    mapped: &MappedRange,
    done: &mut HashSet<(u64, u64)>,
) -> io::Result<()> {
    let mapping = &mapped.mapping;
    let path_fd = rustix::fs::open(&mapped.link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let stat = rustix::fs::fstat(&path_fd)?;
    // Only regular files have pages in an upper directory. Opening others could have side effects.
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile
        || !done.insert((stat.st_dev, stat.st_ino))
    {
        return Ok(());
    }
    let name = mapping.path.strip_prefix(root).ok();
    if let Some(name) = name.filter(|_| !mapping.deleted) {
        match open_beneath(upper, name) {
            // The device differs through the overlay, so name and inode number identify the file.
            // After a copy-up the number differs too, and the file is synced below.
            Ok(found) if rustix::fs::fstat(&found)?.st_ino == stat.st_ino => {
                return rearm_path(found.as_fd());
            }
            _ => {}
        }
    }
    let open = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(
        format!("/proc/self/fd/{}", path_fd.as_raw_fd()),
        open,
        Mode::empty(),
    )?;
    // Starting writeback of an overlay's file does not reach the file below it, but syncing does.
    Ok(rustix::fs::fdatasync(&file)?)
}

fn open_beneath(root: BorrowedFd<'_>, path: &Path) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_SYMLINKS;
    openat2(root, path, OFlags::PATH | OFlags::NOFOLLOW, resolve)
}

fn rearm_beneath(root: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    rearm_path(open_beneath(root, path)?.as_fd())
}

/// Re-arms the file of an `O_PATH` descriptor.
fn rearm_path(path_fd: BorrowedFd<'_>) -> io::Result<()> {
    let mode = query_change_time(path_fd)?;
    if FileType::from_raw_mode(mode) != FileType::RegularFile {
        // Only regular files have pages to write back. Opening a pipe or a device could block or
        // act.
        return Ok(());
    }
    let open = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(
        format!("/proc/self/fd/{}", path_fd.as_raw_fd()),
        open,
        Mode::empty(),
    )?;
    write_back(file.as_fd())
}

fn openat2(
    root: BorrowedFd<'_>,
    path: &Path,
    flags: OFlags,
    resolve: ResolveFlags,
) -> io::Result<OwnedFd> {
    // EAGAIN: a rename during the walk, so that the kernel could not rule out an escape.
    for _ in 0..MAX_OPEN_ATTEMPTS {
        match rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => {}
            // A directory of the path that became a symbolic link gives `ELOOP`.
            other => return other.map_err(io::Error::from),
        }
    }
    Err(io::ErrorKind::WouldBlock.into())
}

/// Reads the change time, which forces a finer one at the next change. Returns the file's mode.
fn query_change_time(fd: BorrowedFd<'_>) -> io::Result<u32> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let wanted = StatxFlags::TYPE | StatxFlags::CTIME | StatxFlags::MTIME;
    let stat = rustix::fs::statx(fd, "", flags, wanted)?;
    Ok(u32::from(stat.stx_mode))
}

/// Starts writeback of all dirty pages, which write-protects them. It first waits for writeback
/// under way: a page that was dirtied again during it would otherwise be skipped.
fn write_back(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // Offset 0 with length 0 means the whole file.
    // SAFETY: no pointers; `fd` is open for the duration of the call.
    let result = unsafe { libc::sync_file_range(fd.as_raw_fd(), 0, 0, flags) };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
