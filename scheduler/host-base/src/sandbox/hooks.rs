//! Hooks: programs of a sandbox that run at moments which only the host knows. Turns, moves,
//! restores and forks call [`run_hook`].
//!
//! A sandbox has a hook if it has the program. The host only logs a hook's failure, since
//! everything inside may be hostile.

use std::time::Duration;

use tidepool_proto::api::SandboxState;
use tidepool_runtime::{
    ErrorKind as InitErrorKind, ExitStatus, InitClient, JobEvent, JobRequest, SandboxError,
};

use crate::error::Result;
use crate::key::{FILE_JOB_PREFIX, generate_key};
use crate::sandbox::{RunningSandbox, Sandbox};

/// A hook that takes longer is killed: commands wait for it.
const MAX_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Runs after a restore, a move or a fork, before the next command. Programs can reconnect or
    /// reseed their random numbers.
    OnRestore,
    /// Runs before a turn observes the sandbox. Programs can write their in-memory state to files.
    BeforeCheckpoint,
}

impl Hook {
    fn program(self) -> &'static str {
        match self {
            Self::OnRestore => "/etc/tidepool/on-restore",
            Self::BeforeCheckpoint => "/etc/tidepool/before-checkpoint",
        }
    }
}

/// Runs a hook in each container that has it, unless the sandbox is paused.
pub async fn run_hook(sandbox: &Sandbox, running: &RunningSandbox, hook: Hook) {
    if sandbox.state() == SandboxState::Paused {
        return;
    }
    for member in running.list_members() {
        if member.inside.has_file(hook.program()).await {
            run_hook_in(sandbox, &member.init, hook).await;
        }
    }
}

async fn run_hook_in(sandbox: &Sandbox, init: &InitClient, hook: Hook) {
    let name = &sandbox.record.name;
    // Init enforces `MAX_TIME`, but is itself frozen while this host has no lease.
    let done = tokio::time::timeout(MAX_TIME * 2, run_program(init, hook.program()));
    match done.await {
        Ok(Ok(Some(ExitStatus::Code(0)))) => {}
        Ok(Ok(status)) => tracing::info!(sandbox = %name, ?hook, ?status, "a hook failed"),
        Ok(Err(e)) => tracing::info!(sandbox = %name, ?hook, error = %e, "cannot run a hook"),
        Err(_) => tracing::info!(sandbox = %name, ?hook, "a hook does not end"),
    }
}

/// Runs a program to its end. None if init was lost meanwhile.
async fn run_program(init: &InitClient, program: &str) -> Result<Option<ExitStatus>> {
    // Like a file job it has no turn, and the next daemon discards it.
    let id = generate_key(FILE_JOB_PREFIX);
    let mut request = JobRequest {
        job: id.clone(),
        argv: vec![program.into()],
        timeout_ms: Some(MAX_TIME.as_millis() as u64),
        ..JobRequest::default()
    };
    let mut job = match init.spawn(request.clone()).await {
        // The sandbox's working directory may be gone.
        Err(SandboxError::Refused {
            kind: InitErrorKind::Invalid,
            ..
        }) => {
            request.cwd = Some(b"/".to_vec());
            init.spawn(request).await?
        }
        spawned => spawned?,
    };
    let mut status = None;
    while let Some(event) = job.events.recv().await {
        if let JobEvent::Exited { status: ended, .. } = event {
            status = Some(ended);
            break;
        }
    }
    init.forget(&id).await?;
    Ok(status)
}
