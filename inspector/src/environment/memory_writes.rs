//! Detects writes to the memory of sleeping processes through `/proc/PID/mem`. The registry owns
//! one [`WriteNotifier`], and the [`MemoryWrites`] of each sandbox.
//!
//! The target process does not run, so no scheduler counter moves. But the write goes to a file in
//! the one procfs that a pid namespace has, and fanotify reports it. The kernel keeps 16,384
//! events for all sandboxes; when it loses some, every process may have been written.
//!
//! `process_vm_writev` uses no file. Sandboxes may not call it: see `seccomp.rs` in the runtime
//! crate.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Component, Path};

use rustix::fs::{Mode, OFlags, PROC_SUPER_MAGIC};

use super::entries::process_key;

/// Most processes of one sandbox whose writes are counted one by one.
const MAX_PROCESSES: usize = 4096;
/// Room for one event. With more room, an error of a later event would hide that event.
const EVENT_BYTES: usize = size_of::<libc::fanotify_event_metadata>();

/// The memory writes seen in one sandbox. Counts only grow, so a failed capture loses none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemoryWrites {
    /// The sandbox's procfs, once it is watched.
    procfs: Option<ProcfsInstance>,
    /// Writes by process id in the sandbox.
    by_process: BTreeMap<u32, u64>,
    /// How often any process may have been written.
    unknown: u64,
}

impl MemoryWrites {
    /// Sets the procfs that is watched from now on. Earlier writes in it count as unknown.
    pub(crate) fn set_procfs(&mut self, procfs: Option<ProcfsInstance>) {
        if self.procfs != procfs {
            self.procfs = procfs;
            self.count_unknown();
        }
    }

    /// Counts a write if it concerns this sandbox.
    pub(crate) fn record(&mut self, notice: WriteNotice) {
        match notice {
            WriteNotice::Process(procfs, pid) if self.procfs == Some(procfs) => self.count(pid),
            WriteNotice::Process(..) => {}
            WriteNotice::Lost => self.count_unknown(),
        }
    }

    fn count(&mut self, pid: u32) {
        if self.by_process.len() >= MAX_PROCESSES && !self.by_process.contains_key(&pid) {
            self.count_unknown();
        } else {
            *self.by_process.entry(pid).or_insert(0) += 1;
        }
    }

    pub(crate) fn count_unknown(&mut self) {
        self.unknown += 1;
    }

    /// Returns an [`Environment`](super::Environment) object for each of these processes that may
    /// ever have been written. It differs from the previous one after each possible write.
    ///
    /// Each process is given by its id on the host and its id in the sandbox.
    pub(crate) fn to_objects(
        &self,
        processes: impl IntoIterator<Item = (u32, u32)>,
    ) -> impl Iterator<Item = (String, String)> {
        processes.into_iter().filter_map(|(pid, ns_pid)| {
            let written = self.by_process.get(&ns_pid).copied().unwrap_or(0);
            let unknown = self.unknown;
            (written + unknown > 0).then(|| {
                (
                    format!("memory of {}", process_key(pid)),
                    format!("written {written} times by another, unknown {unknown} times"),
                )
            })
        })
    }
}

/// A procfs instance, identified by its device as in `stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcfsInstance(u64);

/// A report of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteNotice {
    /// The memory of this process was written. Its id is that of the procfs instance.
    Process(ProcfsInstance, u32),
    /// The memory of any process may have been written.
    Lost,
}

/// Receives the kernel's reports for all sandboxes.
pub(crate) struct WriteNotifier {
    group: OwnedFd,
}

impl WriteNotifier {
    /// # Errors
    /// The kernel has no fanotify or does not permit it.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = libc::FAN_CLASS_NOTIF | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
        let event_flags = libc::O_RDONLY | libc::O_CLOEXEC | libc::O_LARGEFILE;
        // SAFETY: no pointers.
        let group = unsafe { libc::fanotify_init(flags, event_flags.cast_unsigned()) };
        if group < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: a new descriptor that nothing else owns.
        let group = unsafe { OwnedFd::from_raw_fd(group) };
        Ok(Self { group })
    }

    /// Watches the procfs that a process has at `/proc`. Watching it again does nothing.
    ///
    /// Returns None if the process has ended or has no procfs there.
    ///
    /// # Errors
    /// The kernel's error. Writes may then go unnoticed.
    pub(crate) fn watch_procfs(&self, pid: u32) -> io::Result<Option<ProcfsInstance>> {
        use rustix::io::Errno;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = format!("/proc/{pid}/root/proc");
        let directory = match rustix::fs::open(directory, flags, Mode::empty()) {
            Ok(directory) => directory,
            // Without such a directory nobody can write through it.
            Err(Errno::NOENT | Errno::SRCH | Errno::NOTDIR) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        if rustix::fs::fstatfs(&directory)?.f_type != PROC_SUPER_MAGIC {
            return Ok(None);
        }
        // SAFETY: a null path stands for the open directory.
        let result = unsafe {
            libc::fanotify_mark(
                self.group.as_raw_fd(),
                libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM,
                libc::FAN_MODIFY,
                directory.as_raw_fd(),
                std::ptr::null(),
            )
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        let device = rustix::fs::fstat(&directory)?.st_dev;
        Ok(Some(ProcfsInstance(device)))
    }

    /// Passes on all notices so far.
    pub(crate) fn drain(&self, mut handle: impl FnMut(WriteNotice)) {
        use rustix::io::Errno;
        let mut event = [0u8; EVENT_BYTES];
        loop {
            match rustix::io::read(&self.group, &mut event) {
                Ok(0) | Err(Errno::AGAIN) => return,
                Ok(EVENT_BYTES) => {
                    if let Some(notice) = decode_event(&event) {
                        handle(notice);
                    }
                }
                Err(Errno::INTR) => {}
                // The process has ended, so its file could not be opened. The event is used up.
                Err(Errno::NOENT | Errno::SRCH) => {}
                // The kernel promises no other length.
                Ok(_) | Err(_) => return handle(WriteNotice::Lost),
            }
        }
    }
}

fn decode_event(event: &[u8; EVENT_BYTES]) -> Option<WriteNotice> {
    // SAFETY: the array has this size, every bit pattern is valid, and the read may be unaligned.
    let event: libc::fanotify_event_metadata =
        unsafe { std::ptr::read_unaligned(event.as_ptr().cast()) };
    if event.fd < 0 {
        // The queue was full.
        return Some(WriteNotice::Lost);
    }
    // SAFETY: the kernel opened it for this reader, who owns it.
    let file = unsafe { OwnedFd::from_raw_fd(event.fd) };
    classify_write(&file).unwrap_or(Some(WriteNotice::Lost))
}

/// Turns a written file into a notice. None if it is not the memory of a process.
fn classify_write(file: &OwnedFd) -> io::Result<Option<WriteNotice>> {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    match parse_memory_path(&path) {
        MemoryPath::Other => Ok(None),
        MemoryPath::OfUnknown => Ok(Some(WriteNotice::Lost)),
        MemoryPath::Of(pid) => {
            let procfs = ProcfsInstance(rustix::fs::fstat(file)?.st_dev);
            Ok(Some(WriteNotice::Process(procfs, pid)))
        }
    }
}

/// A file of procfs.
#[derive(Debug, PartialEq, Eq)]
enum MemoryPath {
    /// The memory of this process.
    Of(u32),
    /// The memory of a process that the path does not name.
    OfUnknown,
    /// Another file.
    Other,
}

/// Recognises `.../PID/mem` and `.../PID/task/TID/mem`.
fn parse_memory_path(path: &Path) -> MemoryPath {
    let mut names = path.components().rev().map(|c| match c {
        Component::Normal(name) => name.to_str().unwrap_or_default(),
        _ => "",
    });
    let last = names.next().unwrap_or_default();
    if last.strip_suffix(" (deleted)").unwrap_or(last) != "mem" {
        return MemoryPath::Other;
    }
    let parent = names.next().unwrap_or_default();
    let pid = match names.next() {
        Some("task") => names.next().unwrap_or_default(),
        _ => parent,
    };
    pid.parse().map_or(MemoryPath::OfUnknown, MemoryPath::Of)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::fs::FileExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn memory_path_names_its_process() {
        let parse = |path: &str| parse_memory_path(Path::new(path));
        assert_eq!(parse("/proc/12/mem"), MemoryPath::Of(12));
        assert_eq!(parse("/12/mem"), MemoryPath::Of(12));
        assert_eq!(parse("/proc/12/task/13/mem"), MemoryPath::Of(12));
        assert_eq!(parse("/proc/12/mem (deleted)"), MemoryPath::Of(12));
        assert_eq!(parse("/proc/12/comm"), MemoryPath::Other);
        assert_eq!(parse("/proc/sys/vm/overcommit_memory"), MemoryPath::Other);
        assert_eq!(parse("/proc/x/mem"), MemoryPath::OfUnknown);
        assert_eq!(parse("/mem"), MemoryPath::OfUnknown);
        assert_eq!(parse("/"), MemoryPath::Other);
    }

    fn objects(writes: &MemoryWrites) -> Vec<(String, String)> {
        writes.to_objects([(100, 1), (200, 2)]).collect()
    }

    #[test]
    fn repeated_write_changes_the_object_of_its_process() {
        let mut writes = MemoryWrites::default();
        assert!(objects(&writes).is_empty());
        writes.count(2);
        let once = objects(&writes);
        assert_eq!(once.len(), 1);
        assert_eq!(once[0].0, "memory of process 200");
        writes.count(2);
        assert_ne!(objects(&writes), once);
    }

    #[test]
    fn unknown_write_concerns_every_process() {
        let mut writes = MemoryWrites::default();
        writes.count_unknown();
        assert_eq!(objects(&writes).len(), 2);
    }

    #[test]
    fn writes_beyond_the_limit_count_as_unknown() {
        let mut writes = MemoryWrites::default();
        for pid in 0..2 * MAX_PROCESSES as u32 {
            writes.count(pid);
        }
        assert_eq!(writes.by_process.len(), MAX_PROCESSES);
        assert!(writes.unknown > 1);
    }

    #[test]
    fn write_to_memory_of_another_process_is_reported() {
        let notifier = WriteNotifier::new().expect("fanotify, as root");
        // Its own procfs in its own mount namespace keeps other processes of the host out of the
        // test.
        let script = "mount -t proc proc /proc && exec cat";
        let mut child = Command::new("unshare")
            .args([
                "--mount",
                "--pid",
                "--fork",
                "--kill-child",
                "sh",
                "-ec",
                script,
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare");
        let (mut to, mut from) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        to.write_all(b"x").unwrap();
        from.read_exact(&mut [0]).unwrap();
        let children = format!("/proc/{0}/task/{0}/children", child.id());
        let inner: u32 = std::fs::read_to_string(children)
            .unwrap()
            .trim()
            .parse()
            .unwrap();
        let instance = notifier.watch_procfs(inner).unwrap().expect("a procfs");
        assert_eq!(
            notifier.watch_procfs(inner).unwrap(),
            Some(instance),
            "watched again"
        );
        let drain = || {
            let mut notices = Vec::new();
            notifier.drain(|notice| notices.push(notice));
            notices
        };
        assert_eq!(drain(), []);
        let inside = format!("/proc/{inner}/root/proc/1");
        // The process of this write has ended when the event is read.
        let gone = Command::new("nsenter")
            .args([
                "--mount",
                "--pid",
                "--target",
                &inner.to_string(),
                "sh",
                "-ec",
            ])
            .arg("echo x >/proc/self/comm; (echo y >/proc/self/comm)")
            .status()
            .unwrap();
        assert!(gone.success());
        assert_eq!(drain(), []);
        // Writes to other files of procfs are not reported.
        std::fs::write(format!("{inside}/oom_score_adj"), "5").unwrap();
        let maps = std::fs::read_to_string(format!("{inside}/maps")).unwrap();
        let stack = maps.lines().find(|l| l.ends_with("[stack]")).unwrap();
        let at = u64::from_str_radix(stack.split('-').next().unwrap(), 16).unwrap();
        assert_eq!(drain(), []);
        let mem = std::fs::File::options()
            .read(true)
            .write(true)
            .open(format!("{inside}/mem"))
            .unwrap();
        let mut byte = [0];
        mem.read_exact_at(&mut byte, at).unwrap();
        assert_eq!(drain(), [], "reading");
        mem.write_all_at(&byte, at).unwrap();
        assert_eq!(drain(), [WriteNotice::Process(instance, 1)]);
        assert_eq!(drain(), [], "once");
        drop((mem, to));
        child.wait().unwrap();
        assert_eq!(
            notifier.watch_procfs(u32::MAX >> 2).unwrap(),
            None,
            "no process"
        );
    }
}
