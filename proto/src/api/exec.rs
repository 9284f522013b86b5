//! Requests and events of commands. The host, the CLI and the E2B gateway share them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ApiError, TurnInfo};
use crate::ids::TurnNo;
use crate::turn::ExitStatus;

/// With this in its `env`, a command lasts until all processes have closed its output, and its time
/// limit kills only its first process. The command does not get the variable.
pub const END_WITH_STREAMS: &str = "TIDEPOOL_JOB_END=streams";

/// Runs a command in a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ExecRequest {
    pub argv: Vec<String>,
    /// `KEY=VALUE`, added to the sandbox's variables.
    pub env: Vec<String>,
    pub cwd: Option<String>,
    pub user: Option<String>,
    /// The service of a group in which it runs. Default: the default service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Runs the command on a pseudo-terminal of this size.
    pub tty: Option<Resize>,
    /// The caller sends stdin. Without this it is closed from the start.
    pub stdin: bool,
    /// The command outlives its caller. `started` comes once a checkpoint holds the command, input
    /// comes as [`SendInput`], and a repeated request attaches to its output at once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// The time limit. Freezes that the host has chosen do not count.
    pub timeout_ms: Option<u64>,
    /// The time between checkpoints while the command runs; 0 for none. Default: 30 s, or more if
    /// the command would stand still for over 1 % of its time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_every_ms: Option<u64>,
    /// A shell command that continues this command from its files. With one, checkpoints hold no
    /// processes while the command runs, and a request repeated after a restore runs this instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume: Option<String>,
    /// The idempotency key, at most 128 bytes. The daemon makes one up if it is empty.
    /// A repeated request returns the journaled result, and nothing runs again.
    /// Another command with the same key is a conflict.
    pub key: String,
    /// If a rollback has undone the command of this key, the request is a conflict with the reason
    /// `rolled_back`. Default: the result is replayed and masked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuse_undone: bool,
    /// Follows the command of `key`, which may have begun or ended before a fork. The request has
    /// no other field, starts nothing, and is no replay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
}

impl ExecRequest {
    /// Builds the request that follows the command of a key.
    pub fn to_follow(key: &str) -> Self {
        Self {
            key: key.to_owned(),
            follow: true,
            ..Self::default()
        }
    }

    /// Returns whether the command gets input that cannot be sent twice.
    pub fn is_interactive(&self) -> bool {
        (self.stdin || self.tty.is_some()) && !self.background
    }
}

/// A running command, as its sandbox knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobInfo {
    /// Sending this request again attaches to the command's output.
    pub request: ExecRequest,
    /// Its process id inside the sandbox.
    pub pid: u32,
    /// The lengths of its streams so far.
    pub stdin_bytes: u64,
    pub stdout_bytes: u64,
    pub stderr_bytes: u64,
}

/// Input for a background command. The request waits while the command does not read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SendInput {
    /// The position of the first byte in the whole input. The command gets no byte twice.
    pub offset: u64,
    /// Base64 of at most 2 MiB.
    pub data: String,
    /// Ends the input after these bytes.
    pub close: bool,
    /// Answers once a checkpoint holds the input so far. Otherwise a restore may lose it, and the
    /// next offset is then refused as invalid.
    pub checkpoint: bool,
}

/// A terminal's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Resize {
    pub cols: u16,
    pub rows: u16,
}

/// A command under way in a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExecInfo {
    /// The sandbox's name.
    pub sandbox: String,
    pub key: String,
    /// The start of the command line.
    pub command: String,
    pub started_ms: u64,
    pub state: ExecState,
}

/// The state of a command under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExecState {
    Running,
    /// It runs, but its client is gone. Repeating the request with its key gives the result.
    Detached,
    /// It ended, and its turn is being committed.
    Committing,
}

/// A signal for a running exec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SendSignal {
    pub signal: u8,
}

/// A line of an exec's response. Output may stream; `exit` comes once the turn is committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ExecEvent {
    /// Comes again if the sandbox's host died, and the command runs anew or prints other output
    /// than it had: the output before it is void.
    Started {
        key: String,
        /// The turn that the command ends, unless another one ends first. `exit` has the final one.
        #[serde(default)]
        turn: TurnNo,
        /// The key was journaled before: the recorded result follows.
        replayed: bool,
        /// The command was started before, and goes on.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        resumed: bool,
        /// The command was started before this sandbox was forked.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        inherited: bool,
        /// The command goes on from a checkpoint, but its output differs from the output that was
        /// sent. The new output follows from its beginning.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        output_changed: bool,
        /// Its process id inside the sandbox, unless it is replayed or could not start.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pid: Option<u32>,
    },
    /// `data` is base64. `offset` is the position of its first byte in the whole output; `None`
    /// means right after the previous event.
    Stdout {
        data: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
    },
    /// The same for the error output.
    Stderr {
        data: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
    },
    /// The command ended; the turn is committed. Its checkpoint may follow, if the turn says so.
    Exit {
        status: ExitStatus,
        turn: Box<TurnInfo>,
        /// The journal lacks output of the command; every replay lacks it too. With
        /// `output_changed`, only this answer may lack it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        truncated: bool,
        /// The command ran again, and its output does not begin with the output that was sent
        /// before. Only the output after the last `started` is valid.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        output_changed: bool,
    },
    /// The turn is not committed. The command may have run.
    Error { error: ApiError },
}

/// One of the two outputs of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStream {
    Stdout,
    Stderr,
}

impl OutputStream {
    pub const BOTH: [Self; 2] = [Self::Stdout, Self::Stderr];

    /// Builds the event for a piece of this stream. `data` is base64.
    pub fn build_event(self, offset: Option<u64>, data: String) -> ExecEvent {
        match self {
            Self::Stdout => ExecEvent::Stdout { data, offset },
            Self::Stderr => ExecEvent::Stderr { data, offset },
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}
