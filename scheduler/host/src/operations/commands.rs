//! Listing and signalling the commands under way in a sandbox. The API calls this.

use tidepool_proto::api::*;
use tidepool_runtime::{
    ErrorKind as InitErrorKind, JobControl, JobInfo, SandboxError, SignalScope,
};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::sandbox::commands::{MAX_COMMAND, describe_command};
use crate::sandbox::file_job::is_file_job;
use crate::sandbox::{Sandbox, shorten};

/// Lists the commands under way in a sandbox, oldest first.
pub(crate) async fn list_execs(host: &Host, which: &str) -> Result<Vec<ExecInfo>> {
    let sandbox = host.sandboxes.find(which)?;
    if sandbox.is_asleep() {
        return list_sleeping_execs(host, &sandbox).await;
    }
    let list_followed = || -> Vec<String> {
        let commands = sandbox.running_commands().lock();
        let followed = commands
            .iter()
            .filter(|c| c.has_new_job || c.control.is_some());
        followed.map(|c| c.key.clone()).collect()
    };
    // A command may end or start while init answers.
    let mut followed = list_followed();
    let mut jobs = list_running_jobs(&sandbox).await?;
    followed.extend(list_followed());
    jobs.retain(|job| !followed.contains(&job.job));
    let mut execs: Vec<ExecInfo> = {
        let commands = sandbox.running_commands().lock();
        // A command without `control` has not started yet.
        let started = commands.iter().filter(|c| c.control.is_some());
        started.map(|c| c.describe(&sandbox.record.name)).collect()
    };
    jobs.retain(|job| execs.iter().all(|exec| exec.key != job.job));
    if !jobs.is_empty() {
        execs.extend(describe_detached(&sandbox, &jobs).await?);
    }
    execs.sort_by_key(|exec| exec.started_ms);
    Ok(execs)
}

/// Lists the commands that go on when a sandbox wakes. Its checkpoint has only their keys.
async fn list_sleeping_execs(host: &Host, sandbox: &Sandbox) -> Result<Vec<ExecInfo>> {
    let (_, manifest) = find_newest_checkpoint(host, sandbox).await?;
    let describe = |key| ExecInfo {
        sandbox: sandbox.record.name.clone(),
        key,
        command: "(asleep)".into(),
        started_ms: manifest.created_ms,
        state: ExecState::Detached,
    };
    let keys = host.store.open_notes(&manifest)?.open_jobs;
    Ok(keys.into_iter().map(describe).collect())
}

async fn list_running_jobs(sandbox: &Sandbox) -> Result<Vec<JobInfo>> {
    // Init answers only while it runs.
    let runs = sandbox.state() == SandboxState::Running;
    let Some(init) = sandbox.init().filter(|_| runs) else {
        return Ok(Vec::new());
    };
    let mut jobs = init.list().await?;
    jobs.retain(|job| job.status.is_none() && !is_file_job(&job.job));
    Ok(jobs)
}

/// Describes jobs that no request follows, after a restore or a restart of the daemon.
async fn describe_detached(sandbox: &Sandbox, jobs: &[JobInfo]) -> Result<Vec<ExecInfo>> {
    let instance = sandbox.instance();
    let instance = instance.ok_or_else(|| sandbox.describe_absence())?;
    let processes = instance.list_processes().await?;
    let describe = |job: &JobInfo| {
        let process = processes.iter().find(|p| p.pid == job.pid)?;
        Some(ExecInfo {
            sandbox: sandbox.record.name.clone(),
            key: job.job.clone(),
            command: match &process.argv[..] {
                // A microVM reports the whole line as one word.
                [line] => shorten(line, MAX_COMMAND),
                argv => describe_command(argv),
            },
            started_ms: now_ms().saturating_sub(process.age.as_millis() as u64),
            state: ExecState::Detached,
        })
    };
    Ok(jobs.iter().filter_map(describe).collect())
}

/// Sends a signal to all processes of a running command.
pub(crate) async fn signal_exec(host: &Host, which: &str, key: &str, signal: u8) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    if sandbox.state() == SandboxState::Paused {
        return Err(sandbox.describe_pause());
    }
    let init = sandbox
        .init()
        .ok_or_else(|| describe_unknown_exec(&sandbox, key))?;
    let sent = init.signal(key, i32::from(signal), SignalScope::Session);
    match sent.await {
        Err(SandboxError::Refused {
            kind: InitErrorKind::NotFound | InitErrorKind::NotRunning,
            ..
        }) => Err(describe_unknown_exec(&sandbox, key)),
        sent => Ok(sent?),
    }
}

/// Finds a running command, to send it input.
pub(crate) fn find_control(host: &Host, which: &str, key: &str) -> Result<JobControl> {
    let sandbox = host.sandboxes.find(which)?;
    let control = sandbox.running_commands().find_control(key);
    control.ok_or_else(|| describe_unknown_exec(&sandbox, key))
}

fn describe_unknown_exec(sandbox: &Sandbox, key: &str) -> HostError {
    let name = &sandbox.record.name;
    HostError::not_found(format!(
        "no exec with key {key} runs in {name}; see `tidepool command list`"
    ))
}
