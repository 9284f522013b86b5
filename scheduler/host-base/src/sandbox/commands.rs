//! The commands under way in a sandbox, as other requests see them. `operations/exec/` keeps the
//! entries; requests for input and listings read them, and a move waits for the interactive ones.

use parking_lot::{Mutex, MutexGuard};
use tidepool_proto::api::files::{FILE_TOOL, SSH_KEY_PREFIX, name_command};
use tidepool_proto::api::*;
use tidepool_proto::turn::RequestDigest;
use tidepool_runtime::{JobControl, JobRequest};
use tokio::sync::{mpsc, watch};

/// The longest command line in a message or a list, in bytes.
pub const MAX_COMMAND: usize = 200;
/// The longest command line that the record of a turn can hold, in bytes.
pub const MAX_RECORDED_COMMAND: usize = 4096;

/// Writes a command as a line that a shell would split into the same arguments.
pub fn describe_command(argv: &[String], max_bytes: usize) -> String {
    let line = shlex::try_join(argv.iter().map(String::as_str));
    super::shorten(&line.unwrap_or_else(|_| argv.join(" ")), max_bytes)
}

/// Returns the request that attaches to a job of init.
pub fn describe_request(service: Option<String>, job: JobRequest) -> ExecRequest {
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
    ExecRequest {
        argv: job.argv.iter().map(text).collect(),
        env: job.env.iter().map(text).collect(),
        cwd: job.cwd.as_ref().map(text),
        user: job.user,
        tty: job.tty.map(|(cols, rows)| Resize { cols, rows }),
        stdin: job.stdin,
        background: true,
        timeout_ms: job.timeout_ms,
        key: job.job,
        service,
        ..ExecRequest::default()
    }
}

/// Returns whether `tidepool ssh` has chosen the key of a command.
pub fn is_of_ssh(key: &str) -> bool {
    key.starts_with(SSH_KEY_PREFIX)
}

/// Returns whether a move has to wait for the end of a command. `tidepool ssh` attaches its
/// terminals again by itself, and opens the ports of `-R` anew.
pub fn holds_up_moves(request: &ExecRequest) -> bool {
    let is_listener = (request.argv.iter().take(3)).eq(FILE_TOOL.into_iter().chain(["listen"]));
    let comes_back = is_of_ssh(&request.key) && (request.tty.is_some() || is_listener);
    request.is_interactive() && !comes_back
}

/// A command whose turn is under way.
pub struct RunningCommand {
    pub key: String,
    pub digest: RequestDigest,
    /// The command line, for people.
    pub command: String,
    pub started_ms: u64,
    /// It has input that cannot be sent twice.
    pub is_interactive: bool,
    pub holds_up_moves: bool,
    pub is_background: bool,
    /// Its request has switched the checkpoints of intervals off.
    pub forbids_checkpoints: bool,
    /// It has a terminal or input, in the foreground or in the background.
    pub has_input: bool,
    /// Closed when the client is gone.
    pub client: mpsc::WeakSender<ExecEvent>,
    /// It has asked init for a new job, which init lists before the program runs.
    pub has_new_job: bool,
    /// Sends input. None until the program runs.
    pub control: Option<JobControl>,
    /// The time of its newest output.
    pub printed_ms: u64,
    /// The command ended, and its turn is being committed.
    pub has_ended: bool,
    /// Closed when its turn has ended.
    pub on_end: watch::Sender<()>,
}

impl RunningCommand {
    pub fn describe(&self, sandbox: &str) -> ExecInfo {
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

/// The commands of one sandbox, in the order of their requests.
#[derive(Default)]
pub struct RunningCommands(Mutex<Vec<RunningCommand>>);

impl RunningCommands {
    pub fn lock(&self) -> MutexGuard<'_, Vec<RunningCommand>> {
        self.0.lock()
    }

    /// Returns the command line of a command that holds up moves.
    pub fn find_obstacle(&self) -> Option<String> {
        let commands = self.lock();
        let found = commands.iter().find(|command| command.holds_up_moves);
        found.map(|found| name_command(&found.command, &found.key))
    }

    /// Leaves out the commands that still wait for their start: those can start on the next host.
    pub fn has_started_obstacle(&self) -> bool {
        (self.lock().iter()).any(|c| c.holds_up_moves && (c.has_new_job || c.control.is_some()))
    }

    /// Waits until no command holds up moves.
    pub async fn wait_for_interactive(&self) {
        loop {
            let mut running = match self.lock().iter().find(|command| command.holds_up_moves) {
                Some(command) => command.on_end.subscribe(),
                None => return,
            };
            let _ = running.changed().await;
        }
    }

    /// Finds the running command with this key, to send it input.
    pub fn find_control(&self, key: &str) -> Option<JobControl> {
        let commands = self.lock();
        let running = commands.iter().find(|c| c.key == key && !c.has_ended)?;
        running.control.clone()
    }
}
