//! A frozen sandbox as the host sees it: its root, its processes and their special descriptors.
//!
//! `survey` reads it before a dump, and `apply` after a restore.

use crate::container::descriptor_limit;
use crate::processes::{find_field, find_living_thread, read_lossy};
use rustix::fs::{Mode, OFlags, ResolveFlags, Stat, fstat, openat2};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The pid of init inside a sandbox.
pub(crate) const INIT_PID: i32 = 1;
/// The kernel's mark on the path of a file that has lost its name.
const DELETED: &[u8] = b" (deleted)";

/// A descriptor of a process. Both numbers stay the same over a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    /// The pid inside the sandbox.
    pub(crate) pid: i32,
    pub(crate) fd: i32,
}

/// The processes of a sandbox while none of them runs.
pub(crate) struct FrozenSandbox {
    /// The root directory of init.
    pub(crate) root: OwnedFd,
    /// Host pids by the pids inside. If a main thread has ended, the id of a living thread.
    pub(crate) pids: BTreeMap<i32, i32>,
    /// The real host pids of those processes.
    pub(crate) without_main_thread: BTreeMap<i32, i32>,
    /// The descriptors of each socket, by its inode.
    pub(crate) sockets: BTreeMap<u64, Vec<Descriptor>>,
    /// Duplicates that processes have sent, because the host could not take them.
    pub(crate) fetched: BTreeMap<Descriptor, OwnedFd>,
    pub(crate) inotifies: Vec<Descriptor>,
    pub(crate) terminal_masters: Vec<Descriptor>,
    /// The paths of the terminals whose slave is open.
    pub(crate) terminal_names: BTreeSet<String>,
    epolls: Vec<Descriptor>,
    watches: OnceLock<Watches>,
    /// Descriptors whose path is marked as deleted.
    pub(crate) deleted: Vec<Descriptor>,
    /// Descriptors with the path `/`. A file that has moved out of its mount has that path too.
    pub(crate) at_root: Vec<Descriptor>,
    /// Descriptors with any other path outside `/dev`.
    pub(crate) named_files: Vec<Descriptor>,
    highest: Descriptor,
}

/// The entries of epoll instances, by the inodes that they watch.
type Watches = BTreeMap<(u64, u64), Vec<(Descriptor, EpollWatch)>>;

/// An entry of an epoll instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EpollWatch {
    /// The number under which the file was added.
    pub(crate) fd: i32,
    pub(crate) events: u32,
    pub(crate) data: u64,
    /// The device, as the kernel numbers it, and the inode number.
    pub(crate) inode: (u64, u64),
}

impl FrozenSandbox {
    pub(crate) fn read(host_pids: &[i32]) -> io::Result<Self> {
        let mut pids = map_pids(host_pids);
        let init = pids.get(&INIT_PID);
        let init = init.ok_or_else(|| io::Error::other("its init has ended"))?;
        let mut this = Self {
            root: open_path(format!("/proc/{init}/root"))?,
            pids: BTreeMap::new(),
            without_main_thread: BTreeMap::new(),
            sockets: BTreeMap::new(),
            fetched: BTreeMap::new(),
            inotifies: Vec::new(),
            terminal_masters: Vec::new(),
            terminal_names: BTreeSet::new(),
            epolls: Vec::new(),
            watches: OnceLock::new(),
            deleted: Vec::new(),
            at_root: Vec::new(),
            named_files: Vec::new(),
            highest: Descriptor {
                pid: INIT_PID,
                fd: 0,
            },
        };
        for (pid, host_pid) in &mut pids {
            let living = find_living_thread(*host_pid);
            if living != *host_pid {
                this.without_main_thread.insert(*pid, *host_pid);
                *host_pid = living;
            }
            let entries = fs::read_dir(format!("/proc/{host_pid}/fd")).into_iter();
            for entry in entries.flatten().flatten() {
                let fd = entry.file_name().to_str().and_then(|n| n.parse().ok());
                if let (Some(fd), Ok(target)) = (fd, fs::read_link(entry.path())) {
                    this.add_descriptor(Descriptor { pid: *pid, fd }, &target);
                }
            }
        }
        this.pids = pids;
        Ok(this)
    }

    fn add_descriptor(&mut self, descriptor: Descriptor, target: &Path) {
        self.highest = std::cmp::max_by_key(self.highest, descriptor, |open| open.fd);
        let text = target.to_str().unwrap_or_default();
        self.at_root.extend((text == "/").then_some(descriptor));
        let socket = text.strip_prefix("socket:[");
        if let Some(inode) = socket.and_then(|rest| rest.strip_suffix(']')?.parse().ok()) {
            self.sockets.entry(inode).or_default().push(descriptor);
        } else if text == "anon_inode:inotify" {
            self.inotifies.push(descriptor);
        } else if text == "anon_inode:[eventpoll]" {
            self.epolls.push(descriptor);
        } else if strip_deleted(target).is_some() {
            self.deleted.push(descriptor);
        } else if matches!(text, "/dev/ptmx" | "/dev/pts/ptmx") {
            self.terminal_masters.push(descriptor);
        } else if text.starts_with("/dev/pts/") {
            self.terminal_names.insert(text.to_owned());
        } else if target.is_absolute() && !text.starts_with("/dev/") {
            self.named_files.push(descriptor);
        }
    }

    pub(crate) fn find_host_pid(&self, pid: i32) -> io::Result<i32> {
        let missing = || io::Error::other(format!("process {pid} of the sandbox is missing"));
        self.pids.get(&pid).copied().ok_or_else(missing)
    }

    /// Returns the host's path of a file in a process's directory in `/proc`.
    pub(crate) fn proc_path(&self, pid: i32, name: &str) -> io::Result<PathBuf> {
        Ok(format!("/proc/{}/{name}", self.find_host_pid(pid)?).into())
    }

    /// Names a process for an error.
    pub(crate) fn describe_process(&self, pid: i32) -> String {
        let comm = self.proc_path(pid, "comm").ok().and_then(read_lossy);
        format!("process {pid} ({:?})", comm.unwrap_or_default().trim())
    }

    /// Duplicates a descriptor into this process. Both share the open file.
    pub(crate) fn duplicate(&self, descriptor: Descriptor) -> io::Result<OwnedFd> {
        if let Some(file) = self.fetched.get(&descriptor) {
            return file.try_clone();
        }
        duplicate_from(self.find_host_pid(descriptor.pid)?, descriptor.fd)
    }

    pub(crate) fn read_fdinfo(&self, descriptor: Descriptor) -> io::Result<String> {
        fs::read_to_string(self.proc_path(descriptor.pid, &format!("fdinfo/{}", descriptor.fd))?)
    }

    /// Lists the entries of all epoll instances for one file, each with a descriptor of the
    /// instance. They are read at the first call.
    pub(crate) fn find_watches(&self, file: &Stat) -> io::Result<&[(Descriptor, EpollWatch)]> {
        if self.watches.get().is_none() {
            let mut all = Watches::new();
            for epoll in &self.epolls {
                for watch in self
                    .read_fdinfo(*epoll)?
                    .lines()
                    .filter_map(parse_epoll_watch)
                {
                    all.entry(watch.inode).or_default().push((*epoll, watch));
                }
            }
            self.watches.get_or_init(|| all);
        }
        let inode = (kernel_device(file.st_dev), file.st_ino);
        let found = self.watches.get().and_then(|all| all.get(&inode));
        Ok(found.map_or(&[], Vec::as_slice))
    }

    /// Reads the status of a path inside, without following links.
    pub(crate) fn stat(&self, path: &Path) -> io::Result<Stat> {
        Ok(fstat(open_inside(&self.root, path, OFlags::PATH)?)?)
    }

    /// Returns the path of an open file, and whether that path still leads to it.
    pub(crate) fn locate(&self, file: &OwnedFd) -> io::Result<(PathBuf, bool)> {
        let (path, own) = (fs::read_link(own_link(file))?, fstat(file)?);
        if self
            .stat(&path)
            .is_ok_and(|found| is_same_file(&found, &own))
        {
            return Ok((path, true));
        }
        match strip_deleted(&path) {
            Some(lost) => Ok((lost.to_owned(), false)),
            None => Err(io::Error::other(format!(
                "a process holds {}, but that path does not lead to it",
                path.display()
            ))),
        }
    }

    /// Fails for a descriptor that leaves no numbers for those of a restoring CRIU.
    pub(crate) fn refuse_high_descriptor(&self) -> io::Result<()> {
        let Descriptor { pid, fd } = self.highest;
        if descriptor_limit::can_restore(fd) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{} holds descriptor {fd}, too near the host's limit of open files ({}) for a restore; \
             start it with a lower `ulimit -n`",
            self.describe_process(pid),
            descriptor_limit::read_own_limit()
        )))
    }

    /// Fails for a process in a user namespace of its own. CRIU cannot dump it, and its paths and
    /// sockets may not be those of the sandbox.
    pub(crate) fn refuse_nested_namespaces(&self) -> io::Result<()> {
        let read = |pid| fs::read_link(self.proc_path(pid, "ns/user")?);
        let own = read(INIT_PID)?;
        let is_nested = |pid: &&i32| read(**pid).is_ok_and(|other| other != own);
        match self.pids.keys().find(is_nested) {
            None => Ok(()),
            Some(pid) => Err(io::Error::other(format!(
                "{} made namespaces that cannot be checkpointed; retry when it has ended",
                self.describe_process(*pid)
            ))),
        }
    }
}

/// Maps the pids in the outermost pid namespace of these processes to their host pids.
fn map_pids(host_pids: &[i32]) -> BTreeMap<i32, i32> {
    let read_pids = |host_pid: &i32| {
        let status = read_lossy(format!("/proc/{host_pid}/status"))?;
        let levels = find_field(&status, "NSpid:")?.split_whitespace();
        let levels: Option<Vec<i32>> = levels.map(|pid| pid.parse().ok()).collect();
        Some((levels.filter(|levels| !levels.is_empty())?, *host_pid))
    };
    let all: Vec<_> = host_pids.iter().filter_map(read_pids).collect();
    let depth = all.iter().map(|(levels, _)| levels.len()).min();
    let level = depth.unwrap_or(1) - 1;
    all.iter().map(|(pids, own)| (pids[level], *own)).collect()
}

/// Parses a line like `tfd: 5 events: 19 data: 5  pos:0 ino:61af sdev:7`.
fn parse_epoll_watch(line: &str) -> Option<EpollWatch> {
    let words = line.split([' ', '\t', ':']).filter(|w| !w.is_empty());
    let words: Vec<&str> = words.collect();
    let (pairs, _) = words.as_chunks::<2>();
    let value = |name| Some(pairs.iter().find(|pair| pair[0] == name)?[1]);
    let hex = |name| u64::from_str_radix(value(name)?, 16).ok();
    Some(EpollWatch {
        fd: value("tfd")?.parse().ok()?,
        events: hex("events")?.try_into().ok()?,
        data: hex("data")?,
        inode: (hex("sdev")?, hex("ino")?),
    })
}

pub(crate) fn duplicate_from(host_pid: i32, fd: i32) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(host_pid).ok_or(io::ErrorKind::InvalidInput)?;
    // Only Linux 6.9 and newer open a thread that is not the main one.
    let of_thread = |_| pidfd_open(pid, PidfdFlags::from_bits_retain(libc::O_EXCL as u32));
    let process = pidfd_open(pid, PidfdFlags::empty()).or_else(of_thread);
    let process = process.map_err(|e| {
        io::Error::other(format!(
            "cannot reach the descriptors of host pid {host_pid}; without a main thread that needs \
             Linux 6.9: {e}"
        ))
    })?;
    Ok(pidfd_getfd(process, fd, PidfdGetfdFlags::empty())?)
}

/// Converts a device number to the kernel's own encoding, which `fdinfo` shows.
pub(crate) fn kernel_device(dev: u64) -> u64 {
    (u64::from(libc::major(dev)) << 20) | u64::from(libc::minor(dev))
}

/// Returns a path without the kernel's mark for a lost name, if it has that mark.
pub(crate) fn strip_deleted(path: &Path) -> Option<&Path> {
    let rest = path.as_os_str().as_bytes().strip_suffix(DELETED)?;
    Some(Path::new(OsStr::from_bytes(rest)))
}

pub(crate) fn is_same_file(one: &Stat, other: &Stat) -> bool {
    (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino)
}

/// Returns the path by which this process reaches one of its open files. It holds only while the
/// file is open.
pub(crate) fn own_link(file: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Opens a path of the host as a mere location.
pub(crate) fn open_path(path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path.as_ref(), flags, Mode::empty())?)
}

/// Opens a path below a sandbox's root. Follows no links, which the sandbox may have put there.
pub(crate) fn open_inside(root: impl AsFd, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(root, path, flags, Mode::empty(), resolve)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoll_watch_is_parsed_from_fdinfo() {
        let line = "tfd:       12 events: 80000019 data:     7f000000000c  pos:0 ino:61af sdev:8";
        let watch = EpollWatch {
            fd: 12,
            events: 0x8000_0019,
            data: 0x7f00_0000_000c,
            inode: (8, 0x61af),
        };
        assert_eq!(parse_epoll_watch(line), Some(watch));
        assert_eq!(parse_epoll_watch("ino:\t1057"), None);
    }
}
