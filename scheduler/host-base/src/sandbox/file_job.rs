//! A run of the file tool that lives only as long as its request. Its output is not journaled.
//! `operations/files.rs` starts it.
//!
//! Root inside the sandbox can tamper with the tool, so nothing that it prints is trusted.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::api::files::{FILE_TOOL, FileError};
use tidepool_proto::texts::read_init_refusal;
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_runtime::{
    ExitStatus, InitClient, InputPipe, Job, JobControl, JobEvent, JobRequest, SignalScope,
};

use crate::error::HostError;
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::sandbox::Sandbox;
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::keyed_writes::WriteClaim;
use crate::sandbox::members::find_member;

/// The most bytes of the reason for a failure.
const MAX_REASON: usize = 8192;
/// An init from before the file tool finds no setup on stdin, and exits with this code.
const NO_TOOL: i32 = 64;

pub type FileResult<T> = Result<T, FileError>;

impl From<HostError> for FileError {
    fn from(e: HostError) -> Self {
        Self {
            kind: e.kind,
            message: e.message,
            reason: e.reason,
            errno: None,
        }
    }
}

/// The parts of the tool's job that do not depend on its operation.
#[derive(Default)]
pub struct ToolSetup {
    pub user: Option<String>,
    pub flags: Vec<String>,
    pub env: Vec<String>,
    /// A checked name. Without one, the tool runs in the default service.
    pub service: Option<String>,
}

impl ToolSetup {
    pub fn build_argv(&self, arguments: &[&str]) -> Vec<String> {
        let flags = self.flags.iter().map(String::as_str);
        let argv = FILE_TOOL.into_iter().chain(flags);
        (argv.chain(arguments.iter().copied()).map(String::from)).collect()
    }
}

/// The pids inside a sandbox of its running [`FileJob`]s, by their ids.
#[derive(Clone, Default)]
pub(crate) struct FileTools(Arc<Mutex<BTreeMap<String, u32>>>);

impl FileTools {
    pub(crate) fn contains(&self, pid: u32) -> bool {
        self.0.lock().values().any(|own| *own == pid)
    }
}

/// A running file tool. Dropping this ends it.
pub struct FileJob {
    pub copy: SandboxCopy,
    id: String,
    job: Job,
    reason: Vec<u8>,
    tools: FileTools,
    /// It lasts until the tool has ended.
    pub claim: Option<Arc<WriteClaim>>,
}

impl FileJob {
    pub async fn start(
        sandbox: &Sandbox,
        arguments: &[&str],
        setup: ToolSetup,
    ) -> FileResult<Self> {
        let id = generate_key(FILE_JOB_PREFIX);
        let request = JobRequest {
            job: id.clone(),
            argv: (setup.build_argv(arguments).into_iter().map(Vec::from)).collect(),
            env: setup.env.into_iter().map(Vec::from).collect(),
            cwd: are_anchored(arguments.get(1..2).unwrap_or_default()).then(|| b"/".to_vec()),
            user: setup.user,
            stdin: matches!(arguments, ["write" | "unpack", ..]),
            ..JobRequest::default()
        };
        // Like a command, the tool does not begin within a capture.
        let mut state = sandbox.lock_turn_state().await;
        let copy = SandboxCopy::of(sandbox.active_here(&mut state)?);
        let copy = copy.enter(setup.service.as_deref());
        let spawned = copy.init.spawn(request).await;
        // The lock stays until the tool is listed, or an idle turn would take it for a process.
        let job = match spawned {
            Ok(job) => job,
            failed => {
                drop(state);
                sandbox.ask_init(&copy, async { failed }).await?
            }
        };
        let (reason, tools) = (Vec::new(), sandbox.file_tools().clone());
        // The list has the pids of one container.
        if setup.service.is_none() || setup.service == sandbox.record.name_service(None)? {
            tools.0.lock().insert(id.clone(), job.pid);
        }
        Ok(Self {
            copy,
            id,
            job,
            reason,
            tools,
            claim: None,
        })
    }

    pub fn control(&self) -> JobControl {
        self.job.control.clone()
    }

    /// Opens the tool's input directly, if its instance allows that.
    pub async fn open_pipe(&self, service: Option<&str>) -> Option<InputPipe> {
        let member = find_member(&*self.copy.instance, service);
        member.inside.open_input(self.job.pid).await
    }

    /// Returns the next piece of output, or nothing once the tool has succeeded.
    pub async fn read_piece(&mut self) -> FileResult<Option<Bytes>> {
        loop {
            match self.job.events.recv().await {
                Some(JobEvent::Stdout { data, .. }) => return Ok(Some(data)),
                Some(JobEvent::Stderr { data, .. }) => {
                    self.reason.extend_from_slice(&data);
                    self.reason.truncate(MAX_REASON);
                }
                Some(JobEvent::Exited { status, .. }) => {
                    return check_exit(status, &self.reason).map(|()| None);
                }
                // The connection broke. No output is lost while a client is attached.
                _ => {
                    let text = "the sandbox ended or moved during the request; repeat it";
                    return Err(HostError::unavailable(ErrorReason::Interrupted, text).into());
                }
            }
        }
    }
}

impl Drop for FileJob {
    fn drop(&mut self) {
        self.tools.0.lock().remove(&self.id);
        let discard = discard_job(self.copy.init.clone(), self.id.clone());
        let claim = self.claim.take();
        tasks::spawn(async move {
            discard.await;
            drop(claim);
        });
    }
}

/// Returns whether paths mean the same in every working directory. The sandbox's may be gone.
pub fn are_anchored(paths: &[&str]) -> bool {
    let is_anchored =
        |path: &&str| matches!(path.as_bytes(), [b'/', ..] | [b'~'] | [b'~', b'/', ..]);
    paths.iter().all(is_anchored)
}

/// Maps the tool's exit status to a result. A failing tool exits with the `errno` as its code.
pub fn check_exit(status: ExitStatus, stderr: &[u8]) -> FileResult<()> {
    let failed = |text: &str| Err(HostError::failed(text).into());
    let errno = match status {
        ExitStatus::Code(0) => return Ok(()),
        ExitStatus::Code(NO_TOOL) => {
            return failed("this sandbox was started by a version without file requests");
        }
        ExitStatus::Code(errno) => errno,
        ExitStatus::Signal(signal) => return failed(&format!("signal {signal} ended the request")),
    };
    let message = String::from_utf8_lossy(stderr).trim().to_owned();
    Err(FileError {
        kind: match errno {
            libc::ENOENT => ErrorKind::NotFound,
            libc::EEXIST | libc::ENOTEMPTY => ErrorKind::Conflict,
            libc::EACCES | libc::EPERM | libc::EROFS => ErrorKind::Denied,
            libc::EINVAL | libc::EISDIR | libc::ENOTDIR => ErrorKind::Invalid,
            libc::ELOOP | libc::ENAMETOOLONG | libc::ENXIO => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        },
        reason: Some(read_init_refusal(&message)),
        message,
        errno: Some(errno),
    })
}

/// Ends a job if it runs, and lets init forget it.
pub(crate) async fn discard_job(init: InitClient, id: String) {
    // Init forgets only ended jobs, so success means that there is nothing to kill.
    if init.forget(&id).await.is_ok() {
        return;
    }
    let _ = init.signal(&id, libc::SIGKILL, SignalScope::Session).await;
    let forgotten = async {
        // `wait(0)` waits for the job's end and keeps 0 bytes of its output.
        init.attach(&id, 0, 0).await?.wait(0).await?;
        init.forget(&id).await
    };
    if let Err(e) = forgotten.await {
        tracing::debug!(id, error = %e, "a file job stays with init");
    }
}
