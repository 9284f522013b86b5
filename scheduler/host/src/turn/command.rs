//! The occasion of a turn: a command that ended, a request of an agent, or a wish for a checkpoint.
//! Callers pass it to `Sandbox::end_turn`.

use tidepool_scheduler_core::engine::Urgency;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::store::output::CommandOutput;

/// A command whose turn ends, or a checkpoint that was asked for.
pub(crate) struct FinishedCommand {
    pub(crate) key: String,
    /// The command line, for people.
    pub(crate) command: String,
    pub(crate) started_ms: u64,
    /// None for a checkpoint without a command.
    pub(crate) output: Option<CommandOutput>,
    pub(crate) priority: Priority,
    /// The checkpoint leaves processes out: its agent can resume from files.
    pub(crate) is_files_only: bool,
}

impl FinishedCommand {
    /// Describes a turn without output, whose caller waits.
    pub(crate) fn new(key: String, command: String) -> Self {
        Self {
            key,
            command,
            started_ms: now_ms(),
            output: None,
            priority: Priority::new(Urgency::Waiting),
            is_files_only: false,
        }
    }
}
