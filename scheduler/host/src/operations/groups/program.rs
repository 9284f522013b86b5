//! The program of one service. It is a job of the service's init, so a checkpoint holds its state
//! and its last output.

use std::time::Duration;

use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::api::groups::{HealthCheck, Restart, Service, ServiceStatus};
use tidepool_runtime::{
    AS_SERVICE, ErrorKind as InitErrorKind, ExitStatus, InitClient, JobEvent, JobRequest,
    SandboxError, SignalScope, TMPFS_PREFIX, WITHOUT_LOGIN,
};
use tidepool_scheduler_core::groups::health::choose_timeout;

use crate::key::SERVICE_JOB;
use crate::operations::image_settings::run_helper;
use crate::turn::command::exit_status;

/// The most bytes that are shown of each output stream.
const MAX_OUTPUT: usize = 4096;
const DEFAULT_GRACE_MS: u64 = 10_000;
const TERMINAL_SIZE: (u16, u16) = (80, 24);

type InitResult<T> = Result<T, SandboxError>;

#[derive(Clone, Copy)]
pub(super) struct Program<'a> {
    pub(super) service: &'a Service,
    pub(super) init: &'a InitClient,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProgramState {
    NeverStarted,
    Runs,
    Ended(ExitStatus),
}

impl Program<'_> {
    pub(super) fn has_command(&self) -> bool {
        self.service.command.iter().flatten().next().is_some()
    }

    /// Does nothing if it was started before, even if it has ended since.
    pub(super) async fn start(&self) -> InitResult<()> {
        let service = self.service;
        let policy = match service.restart {
            Restart::Never => None,
            Restart::OnFailure { max_retries } => Some(max_retries.unwrap_or(u32::MAX).to_string()),
            Restart::Always => Some("always".into()),
        };
        let mut argv = match policy {
            Some(policy) => vec![FILE_TOOL[0].into(), "supervise".into(), policy],
            None => Vec::new(),
        };
        argv.extend(service.command.iter().flatten().cloned());
        let tmpfs = service.tmpfs.iter().map(|tmpfs| tmpfs.target.as_str());
        let tmpfs = (tmpfs.chain(["/dev/shm"])).map(|path| format!("{TMPFS_PREFIX}{path}"));
        let request = JobRequest {
            job: SERVICE_JOB.into(),
            argv: argv.into_iter().map(Vec::from).collect(),
            env: tmpfs
                .chain([AS_SERVICE.into(), WITHOUT_LOGIN.into()])
                .map(Vec::from)
                .collect(),
            tty: service.tty.then_some(TERMINAL_SIZE),
            stdin: service.stdin_open,
            ..JobRequest::default()
        };
        match self.init.spawn(request).await {
            // A host before 0.6 has started it, without those variables.
            Err(SandboxError::Refused {
                kind: InitErrorKind::Conflict,
                ..
            }) => Ok(()),
            started => started.map(drop),
        }
    }

    pub(super) async fn read_state(&self) -> InitResult<ProgramState> {
        let jobs = self.init.list().await?;
        Ok(match jobs.iter().find(|job| job.job == SERVICE_JOB) {
            None => ProgramState::NeverStarted,
            Some(job) => job.status.map_or(ProgramState::Runs, ProgramState::Ended),
        })
    }

    pub(super) async fn wait_for_end(&self) -> InitResult<ExitStatus> {
        let job = self.init.attach(SERVICE_JOB, 0, 0).await?;
        Ok(job.wait(0).await?.status)
    }

    /// Sends the stop signal, and waits for the end of the program or of its grace period.
    pub(super) async fn ask_to_stop(&self) -> InitResult<()> {
        let signal = self.service.stop_signal.map_or(libc::SIGTERM, i32::from);
        match (self.init.signal(SERVICE_JOB, signal, SignalScope::Process)).await {
            Err(SandboxError::Refused {
                kind: InitErrorKind::NotFound | InitErrorKind::NotRunning,
                ..
            }) => return Ok(()),
            sent => sent?,
        }
        let grace = Duration::from_millis(self.service.stop_grace_ms.unwrap_or(DEFAULT_GRACE_MS));
        match tokio::time::timeout(grace, self.wait_for_end()).await {
            Ok(ended) => ended.map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Kills every process of the service, also those of commands.
    pub(super) async fn kill_all(&self) -> InitResult<()> {
        let request = JobRequest {
            argv: vec![FILE_TOOL[0].into(), "end-all".into()],
            cwd: Some(b"/".to_vec()),
            user: Some("0".into()),
            ..JobRequest::default()
        };
        run_helper(self.init, request).await.map(drop)
    }

    /// Returns the reason of a failure.
    pub(super) async fn check_health(&self, check: &HealthCheck) -> InitResult<Option<String>> {
        let request = JobRequest {
            argv: check.argv.iter().cloned().map(Vec::from).collect(),
            env: vec![WITHOUT_LOGIN.into()],
            timeout_ms: Some(choose_timeout(check).as_millis() as u64),
            ..JobRequest::default()
        };
        let finished = match run_helper(self.init, request).await {
            Err(SandboxError::Refused { text, .. }) => return Ok(Some(text)),
            finished => finished?,
        };
        if finished.timed_out {
            return Ok(Some("it timed out".into()));
        }
        let code = exit_status(finished.status, false).shell_code();
        let output = [finished.stdout, finished.stderr].concat();
        let output = String::from_utf8_lossy(&output);
        Ok((code != 0).then(|| format!("it ended with code {code}: {:.300}", output.trim())))
    }

    pub(super) async fn describe(&self) -> InitResult<ServiceStatus> {
        let state = self.read_state().await?;
        Ok(ServiceStatus {
            name: self.service.name.clone(),
            is_running: state == ProgramState::Runs,
            exit: match state {
                ProgramState::Ended(status) => Some(exit_status(status, false)),
                _ => None,
            },
            output: match state {
                ProgramState::NeverStarted => String::new(),
                _ => self.read_last_output().await?,
            },
        })
    }

    pub(super) async fn read_last_output(&self) -> InitResult<String> {
        let details = self.init.describe(SERVICE_JOB).await?;
        let ends = [details.stdout_len, details.stderr_len];
        let mut next = ends.map(|end| end.saturating_sub(MAX_OUTPUT as u64));
        let mut job = self.init.attach(SERVICE_JOB, next[0], next[1]).await?;
        let mut streams = [Vec::new(), Vec::new()];
        while next[0] < ends[0] || next[1] < ends[1] {
            let (stream, offset, data) = match job.events.recv().await {
                Some(JobEvent::Stdout { offset, data }) => (0, offset, data),
                Some(JobEvent::Stderr { offset, data }) => (1, offset, data),
                Some(JobEvent::Lost { stderr, to, .. }) => {
                    (usize::from(stderr), to, Default::default())
                }
                _ => break,
            };
            let wanted = ends[stream].saturating_sub(offset).min(data.len() as u64);
            streams[stream].extend_from_slice(&data[..wanted as usize]);
            next[stream] = offset + data.len() as u64;
        }
        Ok(String::from_utf8_lossy(&streams.concat()).into_owned())
    }
}
