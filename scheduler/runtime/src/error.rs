//! Errors of operations on sandboxes.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// An error of an operation on a sandbox.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SandboxError {
    /// A name, path or setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// This host has no free id range or address. A retry may work.
    #[error("{0}")]
    Exhausted(String),
    /// A sandbox of this name exists on this host.
    #[error("a sandbox named {0} already exists on this host")]
    Exists(String),
    /// No sandbox of this name exists on this host.
    #[error("no sandbox named {0} on this host")]
    NotFound(String),
    /// The sandbox exists but does not run.
    #[error("sandbox {0} is not running")]
    NotRunning(String),
    /// The OCI runtime cannot be used.
    #[error("cannot use the OCI runtime {path}: {reason}")]
    MissingRuntime {
        /// The configured program.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// CRIU cannot be used; only checkpoints and restores of processes need it.
    #[error("cannot checkpoint or restore processes with CRIU at {path}: {reason}")]
    MissingCriu {
        /// The configured program.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// This host lacks the init program that a checkpoint was taken with.
    #[error(
        "the init program {0} of the sandbox is neither on this host nor in the checkpoint; \
         upgrade a host that ran the sandbox, which then shares it"
    )]
    MissingInit(String),
    /// Processes could not be dumped. The sandbox goes on, unless they were killed meanwhile.
    #[error("cannot checkpoint the processes: {reason}")]
    Dump {
        /// The explained reason.
        reason: String,
        /// The end of CRIU's log.
        log: String,
    },
    /// The page server of a sandbox has failed, for this reason. The sandbox has to end.
    #[error("the sandbox has lost memory: {0}")]
    MemoryLost(String),
    /// Processes could not be restored.
    #[error("cannot restore the processes: {reason}")]
    Restore {
        /// The explained reason.
        reason: String,
        /// The end of CRIU's log.
        log: String,
    },
    /// A program failed.
    #[error("{what} failed ({status}): {stderr}")]
    Command {
        /// The program and its task.
        what: String,
        /// Its exit status.
        status: String,
        /// The end of its error output or log.
        stderr: String,
    },
    /// A program did not end in time and was killed, or init did not answer.
    #[error("{what} timed out after {} s", .after.as_secs())]
    TimedOut {
        /// The program and its task.
        what: String,
        /// Its time limit.
        after: Duration,
    },
    /// A cgroup did not freeze or thaw in time.
    #[error("cgroup {0} did not freeze or thaw in time; a process may be stuck in the kernel")]
    Freeze(String),
    /// A system call or file operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation.
        what: String,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// Init cannot be reached, the connection broke, or init failed to authenticate itself.
    #[error("the sandbox's init: {0}")]
    Init(String),
    /// Init refused a request.
    #[error("{text}")]
    Refused {
        /// The reason for programs.
        kind: tidepool_init::message::ErrorKind,
        /// The reason for people.
        text: String,
    },
}

/// The result of an operation on a sandbox.
pub type Result<T, E = SandboxError> = std::result::Result<T, E>;

/// Names the failed operation in an error of the operating system.
pub(crate) trait Context<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|e| SandboxError::Io {
            what: what(),
            source: e.into(),
        })
    }
}

/// Runs blocking work on a thread for such work.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    match tidepool_basics::tasks::spawn_blocking(work).await {
        Ok(result) => result,
        Err(e) => Err(SandboxError::Io {
            what: "a background task failed".into(),
            source: io::Error::other(e),
        }),
    }
}
