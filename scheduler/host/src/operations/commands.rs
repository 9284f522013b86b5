//! Listing and signalling the commands under way in a sandbox. The API calls this.

use tidepool_proto::ErrorReason;
use tidepool_proto::api::*;
use tidepool_runtime::{
    ErrorKind as InitErrorKind, JobControl, JobInfo, SandboxError, SignalScope,
};

use crate::backend::instance::Member;
use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::sandbox::commands::{MAX_COMMAND, describe_command};
use crate::sandbox::members::{find_init_of, list_running};
use crate::sandbox::{Sandbox, shorten};

/// Lists the commands under way in a sandbox, oldest first.
pub(crate) async fn list_execs(host: &Host, which: &SandboxRef) -> Result<Vec<ExecInfo>> {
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
    jobs.retain(|(_, job)| !followed.contains(&job.job));
    let mut execs: Vec<ExecInfo> = {
        let commands = sandbox.running_commands().lock();
        // A command without `control` has not started yet.
        let started = commands.iter().filter(|c| c.control.is_some());
        started.map(|c| c.describe(&sandbox.record.name)).collect()
    };
    jobs.retain(|(_, job)| execs.iter().all(|exec| exec.key != job.job));
    for own in jobs
        .chunk_by(|a, b| a.0.service == b.0.service)
        .collect::<Vec<_>>()
    {
        execs.extend(describe_detached(&sandbox, own).await?);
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

async fn list_running_jobs(sandbox: &Sandbox) -> Result<Vec<(Member, JobInfo)>> {
    // Init answers only while it runs.
    if sandbox.state() != SandboxState::Running {
        return Ok(Vec::new());
    }
    (sandbox.ask_present_init(list_running(sandbox.list_members()))).await
}

/// Describes jobs of one container that no request follows, after a restore or a daemon's restart.
async fn describe_detached(sandbox: &Sandbox, jobs: &[(Member, JobInfo)]) -> Result<Vec<ExecInfo>> {
    let processes = jobs[0].0.inside.list_processes().await?;
    let describe = |(member, job): &(Member, JobInfo)| {
        let process = processes.iter().find(|p| p.pid == job.pid)?;
        let line = match &process.argv[..] {
            // A microVM reports the whole line as one word.
            [line] => shorten(line, MAX_COMMAND),
            argv => describe_command(argv, MAX_COMMAND),
        };
        Some(ExecInfo {
            sandbox: sandbox.record.name.clone(),
            key: job.job.clone(),
            command: match &member.service {
                Some(service) => format!("[{service}] {line}"),
                None => line,
            },
            started_ms: now_ms().saturating_sub(process.age.as_millis() as u64),
            state: ExecState::Detached,
        })
    };
    Ok(jobs.iter().filter_map(describe).collect())
}

/// Sends a signal to all processes of a running command.
pub(crate) async fn signal_exec(
    host: &Host,
    which: &SandboxRef,
    key: &str,
    signal: u8,
) -> Result<()> {
    let sandbox = host.sandboxes.find(which)?;
    if sandbox.instance().is_none() {
        // A restore under way has this lock.
        drop(sandbox.lock_turn_state().await);
    }
    if sandbox.state() == SandboxState::Paused {
        return Err(sandbox.describe_pause());
    }
    let init = find_init_of(&sandbox.list_members(), key).await;
    // Clients take an unknown command for an ended one, but a restore may still bring it back.
    let init = init.ok_or_else(|| match sandbox.describe_absence() {
        absence if absence.reason != Some(ErrorReason::Dead) => absence,
        _ => describe_unknown_exec(&sandbox, key),
    })?;
    sandbox.note_signal(host, key).await;
    let send = async {
        match init
            .signal(key, i32::from(signal), SignalScope::Session)
            .await
        {
            Err(SandboxError::Refused {
                kind: InitErrorKind::NotFound | InitErrorKind::NotRunning,
                ..
            }) => Ok(false),
            sent => sent.map(|()| true),
        }
    };
    if !sandbox.ask_present_init(send).await? {
        return Err(describe_unknown_exec(&sandbox, key));
    }
    Ok(())
}

/// Finds a running command, to send it input.
pub(crate) fn find_control(host: &Host, which: &SandboxRef, key: &str) -> Result<JobControl> {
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
