//! Watches the command of `run -d`, for which no client waits. It notes the command's exit code in
//! the sandbox's record, and carries out `--rm`. See `docs/design/98-docker-habits-and-patches.md`.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_host_client::{ACTOR, HostClient, calls};
use tidepool_proto::api::events::OWN_ACTOR;
use tidepool_proto::api::{MainCommand, SandboxState};
use tidepool_runtime::{ExitStatus, JobInfo};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::instance::Member;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::key::check_key;
use crate::sandbox::commands::describe_request;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::command::exit_status;

/// The pause between two looks doubles between these.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const RERUN_PAUSE: Duration = Duration::from_millis(500);
/// Clients that wait for the command have this time to read its exit code and its last output.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);
/// The exit code of a command that a rollback has ended.
const EXIT_KILLED: u8 = 128 + libc::SIGKILL as u8;

#[derive(Clone, Copy)]
pub enum RestoreKind {
    Newest,
    Rollback,
    Fork,
}

/// Returns the main command that a creation asks for.
pub fn plan_main_command(key: Option<String>, removes: bool) -> Result<Option<MainCommand>> {
    match key.filter(|key| !key.is_empty()) {
        None if removes => Err(HostError::invalid("remove_after_main needs a main_key")),
        None => Ok(None),
        Some(key) => check_key(&key).map(|()| {
            Some(MainCommand {
                key,
                exit_code: None,
                removes_sandbox: removes,
            })
        }),
    }
}

/// Brings the main command in line with a restored instance, before any client sees that instance.
/// A fork that has neither the command nor its exit code has no main command.
pub async fn follow_restore(
    host: &HostContext,
    sandbox: &Sandbox,
    state: &TurnState,
    kind: RestoreKind,
) {
    if let Err(error) = correct_record(host, sandbox, state, kind).await {
        tracing::warn!(%error, "cannot look after the main command of a restored sandbox");
    }
}

async fn correct_record(
    host: &HostContext,
    sandbox: &Sandbox,
    state: &TurnState,
    kind: RestoreKind,
) -> Result<()> {
    let (Some(main), Some(running)) = (sandbox.settings.main_command(), &state.running) else {
        return Ok(());
    };
    let followed = match find_job(running.instance.list_members(), &main.key).await? {
        Some(job) if main.exit_code.is_some() => Some(MainCommand {
            exit_code: read_exit_code(&job, main.exit_code),
            ..main
        }),
        None if main.exit_code.is_none() => match kind {
            // The command's client is still going to start it.
            RestoreKind::Newest => return Ok(()),
            // The watch finds the exit code in that turn.
            RestoreKind::Rollback
                if host.store.find_turn(sandbox.id, &main.key).await?.is_some() =>
            {
                return Ok(());
            }
            RestoreKind::Rollback if !main.removes_sandbox => Some(MainCommand {
                exit_code: Some(EXIT_KILLED),
                ..main
            }),
            // An exit code would let `--rm` delete the state that the user has just asked for.
            RestoreKind::Rollback | RestoreKind::Fork => None,
        },
        _ => return Ok(()),
    };
    let change = |record: &mut SandboxRecord, _| record.main_command.clone_from(&followed);
    (sandbox
        .in_store(&host.store)
        .update_record(state.epoch, change))
    .await
}

async fn find_job(members: &[Member], key: &str) -> Result<Option<JobInfo>> {
    let mut jobs = Vec::new();
    for member in members {
        jobs.extend(member.init.list().await?);
    }
    Ok(jobs.into_iter().find(|job| job.job == key))
}

/// Init does not list whether a time limit has killed the job, but an `earlier` code tells that.
fn read_exit_code(job: &JobInfo, earlier: Option<u8>) -> Option<u8> {
    let of_time_limit = exit_status(job.status?, true).shell_code();
    let is_killed = matches!(job.status?, ExitStatus::Signal(_));
    Some(exit_status(job.status?, is_killed && earlier == Some(of_time_limit)).shell_code())
}

/// Watches the main command of a new instance, until the returned value is dropped.
pub(crate) fn watch_main_command(
    host: &Arc<HostContext>,
    sandbox: &Arc<Sandbox>,
) -> Option<AbortOnDropHandle<()>> {
    let watch = MainWatch {
        command: sandbox.record.main_command.clone()?,
        api: HostClient::on_socket(&host.config.socket).with_header(ACTOR, OWN_ACTOR),
        host: host.clone(),
        sandbox: sandbox.clone(),
    };
    Some(AbortOnDropHandle::new(tasks::spawn(watch.run())))
}

struct MainWatch {
    command: MainCommand,
    /// This host's own API.
    api: HostClient,
    host: Arc<HostContext>,
    sandbox: Arc<Sandbox>,
}

impl MainWatch {
    async fn run(self) {
        let mut pause = MIN_PAUSE;
        loop {
            let told = tokio::time::timeout(pause, self.sandbox.main_ended.notified()).await;
            pause = if told.is_ok() {
                MIN_PAUSE
            } else {
                MAX_PAUSE.min(pause * 2)
            };
            match self.advance().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot look after a main command"),
            }
        }
    }

    /// Returns true once nothing is left to do.
    async fn advance(&self) -> Result<bool> {
        let (sandbox, key) = (&self.sandbox, &self.command.key);
        if sandbox.settings.main_command().is_none() {
            return Ok(true);
        }
        if (sandbox.running_commands().lock().iter()).any(|running| running.key == *key) {
            return Ok(false);
        }
        // This waits for the end of the instance's start.
        let epoch = sandbox.lock_turn_state().await.epoch;
        if sandbox.state() != SandboxState::Running {
            return Ok(false);
        }
        let job = find_job(&sandbox.list_members(), key).await?;
        let turn = self.host.store.find_turn(sandbox.id, key).await?;
        let noted = (sandbox.settings.main_command()).and_then(|main| main.exit_code);
        let of_turn = turn.and_then(|turn| turn.record.result);
        let Some(earlier) = noted.or(of_turn.map(|result| result.status.shell_code())) else {
            return self.attach().await.map(|()| false);
        };
        let exit_code = job.map_or(Some(earlier), |job| read_exit_code(&job, Some(earlier)));
        if exit_code.is_none() {
            // After a rollback it runs again, and no request tells of its second end.
            tokio::time::sleep(RERUN_PAUSE).await;
            sandbox.main_ended.notify_one();
            return Ok(false);
        }
        let ended = MainCommand {
            exit_code,
            ..self.command.clone()
        };
        let stored = sandbox.in_store(&self.host.store);
        stored
            .update_record(epoch, |record, _| record.main_command = Some(ended.clone()))
            .await?;
        if self.command.removes_sandbox {
            tokio::time::sleep(REMOVAL_DELAY).await;
            let call = calls::remove_sandbox(&sandbox.id.to_string(), true);
            self.api.ask(&call).await.map_err(HostError::caused_by)?;
        }
        Ok(true)
    }

    /// After a restore or a restart of the daemon, only a request lets the command's turn end.
    async fn attach(&self) -> Result<()> {
        for member in self.sandbox.list_members() {
            if let Ok(details) = member.init.describe(&self.command.key).await {
                let request = describe_request(member.service, details.request);
                let call = calls::run_exec(&self.sandbox.id.to_string(), &request);
                let mut answer = self.api.ask(&call).await.map_err(HostError::caused_by)?;
                answer.next_event().await.ok();
            }
        }
        Ok(())
    }
}
