//! The requests of a host, and the results that a guest sends. A host believes none of them further
//! than to the guest's own checkpoints.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidepool_proto::{ChunkName, TreeId};
use tidepool_runtime::vm::inside::FirstFiles;
use tidepool_runtime::{Key, SandboxSpec};
use tidepool_scheduler_core::capture_policy::{FileChanges, TurnEffects};

use crate::edits::Edits;

/// The most lines of a list in a [`Report`], and the most characters of each.
pub const MAX_LINES: usize = 256;
pub const MAX_LINE: usize = 300;
/// The most chunks of one [`Reply::Wants`].
pub const MAX_WANTED: usize = 64;

/// The host's random name for an observation, and for the files that were read after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serial(pub u64);

/// Each names its result, if it has one.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Mounts the disk, and starts init.
    Start(Box<Start>),
    /// A [`Report`] of the changes since `known`, if that was the last observation. Else all count.
    Observe {
        serial: Serial,
        known: Option<Serial>,
    },
    /// Freezes the disk until the next wake. Chunks precede the [`SentFiles`].
    SendFiles {
        serial: Serial,
        base: Option<Serial>,
    },
    /// Keeps programs from the CPUs for the moment in which the host stops the guest.
    Hold,
    /// Ends that hold and the freeze of the disk. It may be repeated at any time.
    Wake(Wake),
    /// Applies a merge.
    Edit(Edits),
    /// The connection goes on as one to init, or to this port on the sandbox's loopback.
    Connect { port: u16 },
    /// Passes connections to this port on to the same port of the host.
    Listen { port: u16 },
    /// The bytes on such a connection that its client has yet to read.
    CountUnread {
        listener_port: u16,
        client_port: u16,
    },
    /// Whether the path exists.
    HasFile { path: String },
    /// A list of [`Process`].
    ListProcesses,
    /// The [`Activity`] since an observation.
    ReadActivity { known: Option<Serial> },
    /// The room on the disk.
    ReadFreeBytes,
    /// Writes memory and the disk of a guest without a sandbox, for a trial of the host's tracking.
    Exercise { round: u8 },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply<T> {
    Done(T),
    Failed {
        text: String,
        errno: Option<i32>,
    },
    /// The guest waits for these chunks, and then replies again.
    Wants(Vec<ChunkName>),
}

#[derive(Serialize, Deserialize)]
pub struct Start {
    pub spec: SandboxSpec,
    pub init_key: Key,
    pub files: FirstFiles,
    /// The tree from which the disk was computed. None for an empty disk.
    pub base: Option<(Serial, TreeId)>,
    pub disk_bytes: u64,
    pub is_new_fork: bool,
    pub wants_boot_id: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Wake {
    /// Another number than at the last wake tells the guest that it was restored.
    pub instance: u64,
    /// The host name that it takes then, with a new machine id.
    pub fork_name: Option<String>,
    /// Since the Unix epoch.
    pub time: Duration,
    pub seed: [u8; 32],
    /// Programs stand still until the next wake, as after SIGSTOP.
    pub freezes_programs: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// State of the kernel counts as that of a process.
    pub effects: TurnEffects,
    /// The processes besides init.
    pub alive: u32,
    /// The kernel, or the disk beside the tree, has held something that only a machine keeps.
    pub has_kernel_state: bool,
    /// Directories with files that are not in the tree.
    pub beside_tree: Vec<String>,
    pub happened: Vec<String>,
    /// Connections to other hosts.
    pub connections: Vec<String>,
    /// Since this instance began.
    pub oom_kills: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SentFiles {
    /// The guest's own name for the tree.
    pub root: TreeId,
    pub has_touched_dir: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    pub command: String,
    pub age: Duration,
}

/// Pids inside, without init.
#[derive(Debug, Serialize, Deserialize)]
pub struct Activity {
    pub alive: Vec<u32>,
    /// None if the observation is not known.
    pub ran: Option<Vec<u32>>,
    /// The CPU time of the sandbox's processes. The agent of 0.4.0 does not send it.
    #[serde(default)]
    pub cpu_us: Option<u64>,
}

/// Bounds a guest's text, and replaces its control characters.
pub fn tame_line(line: &str) -> String {
    let tame = |c: char| if c.is_control() { '?' } else { c };
    line.chars().take(MAX_LINE).map(tame).collect()
}

impl Report {
    /// The guest calls this to fit a frame, and the host since it cannot rely on that.
    pub fn tame_lines(&mut self) {
        self.beside_tree.truncate(2);
        for lines in [
            &mut self.beside_tree,
            &mut self.happened,
            &mut self.connections,
        ] {
            *lines = lines
                .iter()
                .take(MAX_LINES)
                .map(|line| tame_line(line))
                .collect();
        }
        if let FileChanges::Unknown(why) = &mut self.effects.files {
            *why = tame_line(why);
        }
        self.effects.forced = self.effects.forced.as_deref().map(tame_line);
    }
}
