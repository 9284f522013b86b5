//! The occasion of a turn: a command that ended, a request of an agent, or a wish for a checkpoint.
//! Callers pass it to `Turns::end_turn`.

use tidepool_proto::GcRound;
use tidepool_proto::turn::ExitStatus;
use tidepool_runtime::ExitStatus as JobStatus;
use tidepool_scheduler_core::engine::Urgency;
use tidepool_scheduler_core::incident_book::CommandEnd;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::store::ended_commands::CommandName;
use crate::store::output::CommandOutput;

/// Converts init's status of a job.
pub fn exit_status(status: JobStatus, timed_out: bool) -> ExitStatus {
    match status {
        _ if timed_out => ExitStatus::TimedOut,
        JobStatus::Code(code) => ExitStatus::Code(code as u8),
        JobStatus::Signal(signal) => ExitStatus::Signal(signal as u8),
    }
}

/// A command whose turn ends, or a checkpoint that was asked for.
pub struct FinishedCommand {
    pub key: String,
    /// The command line, for people.
    pub command: String,
    pub started_ms: u64,
    /// None for a checkpoint without a command.
    pub output: Option<CommandOutput>,
    /// Tells the book of incidents about the command. None for a checkpoint without a command.
    pub end: Option<CommandEnd>,
    /// Set for an agent or a background command, which no later fork may repeat.
    pub name: Option<CommandName>,
    /// The command has asked a model, so a checkpoint notes its end even if nothing has changed.
    pub is_agent: bool,
    /// The digest of a written file or archive.
    pub content: Option<String>,
    pub priority: Priority,
    /// The checkpoint leaves processes out: its agent can resume from files.
    pub is_files_only: bool,
    /// The checkpoint leaves processes out, and open commands are lost with them.
    pub drops_memory: bool,
    /// The turn's work would be lost without a commit, so a failed dump commits the files alone.
    /// Other turns fail then: the last whole checkpoint serves a running command better.
    pub must_commit: bool,
    /// The checkpoint has every change, also those that earlier turns have ignored.
    pub is_whole: bool,
    /// Untouched servers may keep their dump, if the sandbox has that option.
    pub may_keep_dump: bool,
    /// The instance is about to end. It is frozen before the capture, and stays frozen.
    pub is_last: bool,
    /// The host takes this checkpoint by itself.
    pub is_unasked: bool,
    /// A last turn fails before its capture if the frozen instance waits for its model.
    pub yields_to_call: bool,
    /// For a first turn: a round of the collection in which the files that the sandbox began with
    /// were in the store.
    pub rests_on: Option<GcRound>,
}

impl FinishedCommand {
    /// Describes a turn without output, whose caller waits.
    pub fn new(key: String, command: String) -> Self {
        Self {
            key,
            command,
            started_ms: now_ms(),
            output: None,
            end: None,
            name: None,
            is_agent: false,
            content: None,
            priority: Priority::new(Urgency::Waiting),
            is_files_only: false,
            drops_memory: false,
            must_commit: false,
            is_whole: false,
            may_keep_dump: false,
            is_last: false,
            is_unasked: false,
            yields_to_call: false,
            rests_on: None,
        }
    }

    /// Like [`Self::of_work`], for a command or a written file. Its caller asks for no checkpoint.
    pub fn of_command(key: String, command: String) -> Self {
        Self {
            may_keep_dump: true,
            ..Self::of_work(key, command)
        }
    }

    /// Like [`Self::new`], for a turn that has done work for its caller.
    pub fn of_work(key: String, command: String) -> Self {
        Self {
            must_commit: true,
            ..Self::new(key, command)
        }
    }
}
