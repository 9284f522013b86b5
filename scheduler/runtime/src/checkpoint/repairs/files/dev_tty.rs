//! Descriptors of `/dev/tty`, which `dash` and other programs keep for their terminal.
//!
//! CRIU refuses them if another process, like tmux or init, holds the terminal's master side. So
//! `dump` makes their holders open the same terminal as `/dev/pts/N`, and dumps again.

use crate::checkpoint::frozen::ptrace::{OpenDescriptor, StoppedThreads};
use crate::error::{Context, Result};
use crate::processes::{find_field, read_lossy};
use crate::resources::cgroup::Cgroups;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, major, makedev, minor, openat2};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::{Duration, Instant};

/// The major and minor device number of `/dev/tty`.
const DEV_TTY: (u32, u32) = (5, 0);
/// Limit of the time for all descriptors, of which a sandbox may have millions.
const REPLACE_TIME: Duration = Duration::from_secs(10);

/// Replaces the descriptors of `/dev/tty` in a frozen cgroup, and leaves the cgroup frozen.
pub(crate) fn replace_descriptors(cgroups: &Cgroups, cgroup: &str) -> Result<()> {
    let replace = || {
        let pids = cgroups.list_processes(cgroup)?;
        let stopped = StoppedThreads::stop(&pids, || cgroups.set_frozen(cgroup, false))?;
        stopped.require_all_of(&cgroups.list_processes(cgroup)?)?;
        let until = Instant::now() + REPLACE_TIME;
        let descriptors = pids.into_iter().flat_map(find_descriptors);
        for descriptor in descriptors.take_while(|_| Instant::now() < until) {
            replace_descriptor(&stopped, descriptor).context(|| {
                let OpenDescriptor { pid, fd, .. } = descriptor;
                format!("cannot replace /dev/tty, descriptor {fd} of host pid {pid}")
            })?;
        }
        cgroups.set_frozen(cgroup, true)
    };
    // A thread of its own: only the end of their tracer releases threads that were killed.
    let replaced = std::thread::scope(|scope| scope.spawn(replace).join());
    replaced.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lists the descriptors of `/dev/tty` that a process can lose without harm.
fn find_descriptors(pid: i32) -> Vec<OpenDescriptor> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
    let names = entries.flatten().flatten().map(|entry| entry.file_name());
    let fds: Vec<i32> = names.filter_map(|n| n.to_str()?.parse().ok()).collect();
    let read_info = |fd: i32| read_lossy(format!("/proc/{pid}/fdinfo/{fd}"));
    let watched = LazyCell::new(|| {
        let infos = fds.iter().filter_map(|fd| read_info(*fd));
        BTreeSet::from_iter(infos.flat_map(|info| parse_watched_inodes(&info)))
    });
    let describe = |&fd: &i32| {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok()?;
        if !file.file_type().is_char_device() || file.rdev() != makedev(DEV_TTY.0, DEV_TTY.1) {
            return None;
        }
        let info = read_info(fd)?;
        let flags = i32::from_str_radix(find_field(&info, "flags:")?, 8).ok()?;
        // Locks, SIGIO and epoll's watches belong to the open file, and would end with it.
        let is_in_use = find_field(&info, "lock:").is_some()
            || flags & libc::O_ASYNC != 0
            || watched.contains(&format_inode(&file));
        (!is_in_use).then_some(OpenDescriptor { pid, fd, flags })
    };
    fds.iter().filter_map(describe).collect()
}

/// Lists the inodes that an epoll instance watches, as [`format_inode`] names them.
fn parse_watched_inodes(fdinfo: &str) -> Vec<String> {
    let watches = fdinfo.lines().filter(|line| line.starts_with("tfd:"));
    let inodes = watches.filter_map(|line| Some(line.split_once(" ino:")?.1));
    inodes.map(str::to_owned).collect()
}

fn format_inode(file: &fs::Metadata) -> String {
    // `fdinfo` has the kernel's own form of device numbers.
    let device = (major(file.dev()) << 20) | minor(file.dev());
    format!("{:x} sdev:{device:x}", file.ino())
}

fn replace_descriptor(stopped: &StoppedThreads, descriptor: OpenDescriptor) -> io::Result<()> {
    let device = match read_terminal_device(descriptor) {
        // The terminal was hung up, so it cannot be opened again.
        Err(e) if e.raw_os_error() == Some(libc::EIO) => return Ok(()),
        device => device?,
    };
    let path = format!("/dev/pts/{}", minor(device));
    let terminal = open_in_root(descriptor.pid, &path)?;
    let status = fstat(&terminal)?;
    let is_device = FileType::from_raw_mode(status.st_mode) == FileType::CharacterDevice;
    if !is_device || status.st_rdev != device {
        return Err(io::Error::other(format!("{path} is not its terminal")));
    }
    // After `su` a process may not open its terminal by name. No process runs to see this mode.
    let link = format!("/proc/self/fd/{}", terminal.as_raw_fd());
    rustix::fs::chmod(&link, Mode::from_raw_mode(0o666))?;
    let reopened = stopped.reopen_descriptor(descriptor, &path);
    rustix::fs::chmod(&link, Mode::from_raw_mode(status.st_mode))?;
    reopened
}

/// Returns the device number of the terminal behind a descriptor of `/dev/tty`.
fn read_terminal_device(descriptor: OpenDescriptor) -> io::Result<u64> {
    let pid = Pid::from_raw(descriptor.pid).ok_or(io::ErrorKind::InvalidInput)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let copy = pidfd_getfd(process, descriptor.fd, PidfdGetfdFlags::empty())?;
    let mut device: libc::c_uint = 0;
    // SAFETY: the call writes one unsigned integer.
    if unsafe { libc::ioctl(copy.as_raw_fd(), libc::TIOCGDEV, &raw mut device) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(device.into())
}

/// Finds a path as a process sees it. Follows no links, which the sandbox may have put there.
fn open_in_root(pid: i32, path: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(format!("/proc/{pid}/root"), flags, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(root, path, flags, Mode::empty(), resolve)?)
}
