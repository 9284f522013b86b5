//! The result of one reading, as `Inspector::take` returns it. Plain data.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A registered sandbox. An [`Inspector`](crate::Inspector) never gives out a slot twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxSlot(pub(crate) u32);

impl fmt::Display for SandboxSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slot {}", self.0)
    }
}

/// A sandbox to watch.
#[derive(Clone, Debug)]
pub struct Target {
    /// Inode of the sandbox's pid namespace, from [`pid_ns_inode`](crate::pid_ns_inode). Nested
    /// namespaces belong to the sandbox too.
    pub pid_ns_inode: u64,
    /// The upper directory of the sandbox's overlay.
    pub upper_dir: PathBuf,
}

/// Effects of a sandbox since its previous reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effects {
    /// Changed files.
    pub files: FileEffects,
    /// New processes and threads (see [`ProcessEvent::is_thread`]), in order.
    pub born: Vec<ProcessEvent>,
    /// Started programs, in order.
    pub execs: Vec<ExecEvent>,
    /// Ended processes and threads, in order.
    pub exited: Vec<ExitEvent>,
    /// A task outside all sandboxes changed some of the files.
    pub from_outside: bool,
    /// `born`, `execs` and `exited` are incomplete: compare task tables instead.
    pub process_events_lost: bool,
    /// The end of this reading, for
    /// [`Inspector::activity_since`](crate::Inspector::activity_since).
    pub mark: Mark,
}

/// Files of the upper directory that may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileEffects {
    /// Every file may have changed: walk the whole upper directory.
    Everything {
        /// The reason, for the user.
        reason: String,
    },
    /// Only these inodes may have changed. They are sorted.
    ///
    /// - An inode can be listed without a net change.
    /// - A removed name shows as its dirty parent directory.
    /// - The children of a moved directory are not listed.
    /// - An inode that the caller does not know is new, with its parent listed too, or lies outside
    ///   the upper directory.
    Inodes(Vec<DirtyInode>),
}

impl FileEffects {
    /// Whether no file changed.
    #[must_use]
    pub fn is_none(&self) -> bool {
        matches!(self, Self::Inodes(inodes) if inodes.is_empty())
    }
}

/// An inode that may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DirtyInode {
    /// Inode number.
    pub ino: u64,
    /// Device as in `stat` (`st_dev`).
    pub dev: u64,
    /// Generation. It differs if another file gets the same inode number later.
    pub generation: u32,
}

/// A task at the moment of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessEvent {
    /// Thread id on the host.
    pub tid: u32,
    /// Process id on the host.
    pub tgid: u32,
    /// Thread id in the sandbox's pid namespace.
    pub ns_tid: u32,
    /// Process id in the sandbox's pid namespace.
    pub ns_tgid: u32,
    /// Process id of the parent, on the host. At the birth of a thread it is its own process.
    pub parent_tgid: u32,
    /// Start in nanoseconds since boot. Together with `tid` it identifies the task for good.
    pub start_boottime_ns: u64,
    /// Name of the task, at most 15 bytes.
    pub comm: String,
}

impl ProcessEvent {
    /// Whether this is a thread other than its process's first.
    #[must_use]
    pub fn is_thread(&self) -> bool {
        self.tid != self.tgid
    }
}

/// A program started in an existing process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecEvent {
    /// The process.
    pub process: ProcessEvent,
    /// Path of the program as given, at most 127 bytes.
    pub path: String,
}

/// The end of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitEvent {
    /// The task.
    pub process: ProcessEvent,
    /// Wait status: the exit code times 256, plus the signal that ended the task.
    pub status: i32,
}

/// The counters of a sandbox at a reading. Two marks differ if the probes saw a file change or a
/// process event between them. With the `walk` probe set all marks are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The kernel's counters of file changes: `logged`, `overflow` and `calls`.
    pub(crate) files: (u64, u64, u64),
    /// Counter of process events.
    pub(crate) events: u64,
}

impl Mark {
    /// Returns a number that grows when a file changes for the first time since a reading.
    #[must_use]
    pub fn count_file_changes(&self) -> u64 {
        self.files.0 + self.files.1 + self.files.2
    }

    #[must_use]
    pub fn count_process_events(&self) -> u64 {
        self.events
    }
}
