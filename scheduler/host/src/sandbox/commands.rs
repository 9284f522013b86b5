//! A command under way, as other requests see it. `operations/exec.rs` keeps one entry for each in
//! `Sandbox::running_commands`.

use tidepool_proto::api::*;
use tidepool_proto::turn::RequestDigest;
use tidepool_runtime::JobControl;
use tokio::sync::{mpsc, watch};

/// The longest command line that is shown, in bytes.
pub(crate) const MAX_COMMAND: usize = 200;

/// A command whose turn is under way.
pub(crate) struct RunningCommand {
    pub(crate) key: String,
    pub(crate) digest: RequestDigest,
    /// The command line, for people.
    pub(crate) command: String,
    pub(crate) started_ms: u64,
    /// It has input that cannot be sent twice.
    pub(crate) is_interactive: bool,
    /// Closed when the client is gone.
    pub(crate) client: mpsc::WeakSender<ExecEvent>,
    /// Sends input. None until the program runs.
    pub(crate) control: Option<JobControl>,
    /// The command ended, and its turn is being committed.
    pub(crate) has_ended: bool,
    /// Closed when its turn has ended.
    pub(crate) on_end: watch::Sender<()>,
}

impl RunningCommand {
    pub(crate) fn describe(&self, sandbox: &str) -> ExecInfo {
        let client = self.client.upgrade();
        let state = if self.has_ended {
            ExecState::Committing
        } else if client.is_some_and(|client| !client.is_closed()) {
            ExecState::Running
        } else {
            ExecState::Detached
        };
        ExecInfo {
            sandbox: sandbox.to_owned(),
            key: self.key.clone(),
            command: self.command.clone(),
            started_ms: self.started_ms,
            state,
        }
    }
}
