//! Requests of the host and events of init. `init_client` of `scheduler/runtime` sends the
//! requests, and init's `server` answers them.
//!
//! Job output is addressed by its offset in the whole stream, so that a client can attach again and
//! continue where it left off. Arguments and environment are bytes, as in the kernel.

use crate::auth::Key;
use crate::wire::{DecodeError, Message, decode_list};
use crate::{
    LOG_PIECE_OVERHEAD, MAX_DATA, MAX_JOB_ID, MAX_JOBS, MAX_LOG_BYTES, MAX_LOG_PIECE, MAX_STRINGS,
};
use serde::{Deserialize, Serialize};

/// Limit of user names, directories, errors and versions.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_LOG_PIECES: usize = MAX_LOG_BYTES / LOG_PIECE_OVERHEAD;

/// The set-up that init reads from its standard input.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// The key that the host must prove to hold; see [`crate::auth`].
    pub key: Key,
    /// The default user of jobs: `name` or `uid`, with an optional `:group`.
    pub user: Option<String>,
    /// The default working directory of jobs.
    pub cwd: Option<Vec<u8>>,
    /// The environment variables of the sandbox, as `NAME=value`.
    #[serde(deserialize_with = "decode_list::<MAX_STRINGS, _, _>")]
    pub env: Vec<Vec<u8>>,
}

impl Setup {
    /// Limit of the encoded set-up in bytes. It fits into a pipe, so the host never waits for init.
    pub const MAX: usize = 48 * 1024;
}

/// A command to start as a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpawnRequest {
    /// The id and idempotency key: a second spawn of the same command attaches to the existing job.
    pub job: String,
    /// The program, searched in the job's `PATH`, and its arguments.
    #[serde(deserialize_with = "decode_list::<MAX_STRINGS, _, _>")]
    pub argv: Vec<Vec<u8>>,
    /// Variables that override the sandbox's, as `NAME=value`.
    #[serde(deserialize_with = "decode_list::<MAX_STRINGS, _, _>")]
    pub env: Vec<Vec<u8>>,
    /// The working directory, where `~` is the user's home; if absent, the sandbox's default.
    pub cwd: Option<Vec<u8>>,
    /// `name` or `uid`, with an optional `:group`; if absent, the sandbox's default.
    pub user: Option<String>,
    /// The columns and rows of a new terminal for the job. All output is then on stdout.
    pub tty: Option<(u16, u16)>,
    /// Whether the job gets an input stream instead of `/dev/null`.
    pub stdin: bool,
    /// The time limit in milliseconds, without freezes. Then come SIGTERM and, two seconds later,
    /// SIGKILL.
    pub timeout_ms: Option<u64>,
}

/// The receivers of a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalScope {
    /// The process that was spawned.
    Process,
    /// Its process group.
    Group,
    /// Every process of its session. SIGKILL also reaches their tracers.
    Session,
}

/// A request of the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Ask for the version. Answered by [`Event::Pong`].
    Ping,
    /// Start a job, or attach to it if it exists. Answered by [`Event::Started`] and then its
    /// output. Refused with [`ErrorKind::Conflict`] if the job that exists runs another command.
    Spawn(SpawnRequest),
    /// Attach to a job. Its output follows from these offsets on.
    Attach {
        job: String,
        stdout_from: u64,
        stderr_from: u64,
    },
    /// Send input to the attached job. Init ignores a repeated request. It refuses other bytes for
    /// an offset that it has, as [`ErrorKind::Invalid`] if it knows that they are new.
    Stdin {
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// End the input of the attached job. On a terminal, type the end-of-file character.
    StdinClose,
    /// Resize the terminal of the attached job.
    Resize { cols: u16, rows: u16 },
    /// Send a signal to a running job. Answered by [`Event::Done`].
    Signal {
        job: String,
        signal: i32,
        scope: SignalScope,
    },
    /// List the jobs. Answered by [`Event::Jobs`].
    List,
    /// Remove an ended job. Answered by [`Event::Done`], even if there is no such job.
    Forget { job: String },
    /// Ask for the details of a job. Answered by [`Event::Job`].
    Describe { job: String },
    /// Ask for the pieces of the log that are newer than a time. Answered by [`Event::Log`]. An
    /// init without a log refuses this as [`ErrorKind::Invalid`].
    ReadLog { after_us: u64 },
    /// Let the last freeze count against time limits, since it was a user's pause of this length.
    /// Answered by [`Event::Done`]. An older init counts every freeze, and refuses this request.
    CountPause { ms: u64 },
    /// Ask for the long freezes during a job. Answered by [`Event::Frozen`]. An older init refuses.
    ReadFreezes { job: String },
    /// Ask for the longest freeze during which a program of the user lived. Answered by
    /// [`Event::Frozen`]. An init before 0.7 refuses this and the following requests.
    ReadLongestFreeze,
    /// Forget those freezes, since the host has noted them. Answered by [`Event::Done`].
    ForgetFreezes,
    /// Ask for the longest time for which a job's output has waited for the host. Answered by
    /// [`Event::Frozen`].
    ReadLongestHold { job: String },
}

/// The exit status of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitStatus {
    /// The job exited with this code.
    Code(i32),
    /// This signal killed the job.
    Signal(i32),
}

/// A job in the answer [`Event::Jobs`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInfo {
    /// Its id.
    pub job: String,
    /// Its process id inside the sandbox.
    pub pid: u32,
    /// Whether it has a terminal.
    pub tty: bool,
    /// Its exit status; absent while it runs.
    pub status: Option<ExitStatus>,
}

/// The answer to [`Request::Describe`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDetails {
    /// The request that started the job.
    pub request: SpawnRequest,
    /// The lengths of its streams so far.
    pub stdin_len: u64,
    pub stdout_len: u64,
    pub stderr_len: u64,
}

/// Output of a job, or of a process that the job has left behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPiece {
    /// Microseconds since the Unix epoch. Each piece has a later time than the one before.
    pub time_us: u64,
    pub job: String,
    pub stderr: bool,
    /// Its offset in the job's stream. Output that came after the job's end has none.
    pub offset: Option<u64>,
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

/// The reason why init refuses a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request is not valid in this state.
    Invalid,
    /// No such job.
    NotFound,
    /// The job is not running.
    NotRunning,
    /// The program does not exist.
    ProgramNotFound,
    /// The program exists but cannot be run.
    ProgramNotExecutable,
    /// The job could not be started for another reason.
    SpawnFailed,
    /// Init keeps too many jobs.
    TooMany,
    /// A job with this id runs or ran another command.
    Conflict,
}

/// An answer or notice of init.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The version of init.
    Pong { version: String },
    /// The connection is attached to a job. `new` is false if the job already existed.
    Started {
        pid: u32,
        new: bool,
        stdin_received: u64,
    },
    /// Output of the job.
    Stdout {
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Error output of the job.
    Stderr {
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Output that init has dropped: the bytes from `from` up to, but not including, `to`.
    Lost { stderr: bool, from: u64, to: u64 },
    /// The job ended, and all its output has been sent. The connection is not attached any more.
    Exited {
        status: ExitStatus,
        timed_out: bool,
        stdout_len: u64,
        stderr_len: u64,
    },
    /// The jobs that init keeps.
    Jobs(#[serde(deserialize_with = "decode_list::<MAX_JOBS, _, _>")] Vec<JobInfo>),
    /// The request was carried out.
    Done,
    /// The request was refused.
    Error { kind: ErrorKind, text: String },
    /// The details of one job.
    Job(JobDetails),
    /// Pieces of the log, oldest first.
    Log(#[serde(deserialize_with = "decode_list::<MAX_LOG_PIECES, _, _>")] Vec<LogPiece>),
    /// The length of freezes.
    Frozen { ms: u64 },
}

impl Event {
    /// Builds an error event. A long text loses its end.
    pub fn build_error(kind: ErrorKind, text: impl Into<String>) -> Self {
        let mut text = text.into();
        let mut end = text.len().min(MAX_TEXT_BYTES);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        Self::Error { kind, text }
    }
}

impl Message for Setup {
    fn validate(&self) -> Result<(), DecodeError> {
        check_text(self.user.as_ref())?;
        check_text(self.cwd.as_ref())
    }
}

impl Message for Request {
    fn validate(&self) -> Result<(), DecodeError> {
        match self {
            Self::Spawn(spawn) => {
                check_job_id(&spawn.job)?;
                check_text(spawn.user.as_ref())?;
                check_text(spawn.cwd.as_ref())
            }
            Self::Attach { job, .. }
            | Self::Signal { job, .. }
            | Self::Forget { job }
            | Self::ReadFreezes { job }
            | Self::ReadLongestHold { job }
            | Self::Describe { job } => check_job_id(job),
            Self::Stdin { data, .. } => check_len(data, MAX_DATA),
            Self::Ping | Self::StdinClose | Self::Resize { .. } | Self::List => Ok(()),
            Self::ReadLog { .. } | Self::CountPause { .. } => Ok(()),
            Self::ReadLongestFreeze | Self::ForgetFreezes => Ok(()),
        }
    }
}

impl Message for Event {
    fn validate(&self) -> Result<(), DecodeError> {
        match self {
            Self::Pong { version: text } | Self::Error { text, .. } => check_text(Some(text)),
            Self::Stdout { data, .. } | Self::Stderr { data, .. } => check_len(data, MAX_DATA),
            Self::Jobs(jobs) => jobs.iter().try_for_each(|job| check_job_id(&job.job)),
            Self::Job(details) => check_job_id(&details.request.job),
            Self::Log(pieces) => pieces.iter().try_for_each(|piece| {
                check_job_id(&piece.job).and(check_len(&piece.data, MAX_LOG_PIECE))
            }),
            Self::Started { .. } | Self::Lost { .. } | Self::Exited { .. } | Self::Done => Ok(()),
            Self::Frozen { .. } => Ok(()),
        }
    }
}

fn check_job_id(id: &str) -> Result<(), DecodeError> {
    if (1..=MAX_JOB_ID).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic()) {
        Ok(())
    } else {
        Err(DecodeError::BadJobId)
    }
}

fn check_text(text: Option<impl AsRef<[u8]>>) -> Result<(), DecodeError> {
    text.map_or(Ok(()), |text| check_len(text, MAX_TEXT_BYTES))
}

fn check_len(field: impl AsRef<[u8]>, max: usize) -> Result<(), DecodeError> {
    let len = field.as_ref().len();
    if len <= max {
        Ok(())
    } else {
        Err(DecodeError::TooLong { len, max })
    }
}

#[cfg(test)]
mod tests;
