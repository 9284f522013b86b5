//! Watches the command of `run -d`, for which no client waits. It notes the command's exit code in
//! the sandbox's record, and carries out `--rm`. See `docs/design/98-docker-habits-and-patches.md`.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_host_client::{ACTOR, HostClient, calls};
use tidepool_proto::api::events::OWN_ACTOR;
use tidepool_proto::api::{ExecRequest, MainCommand, SandboxState};
use tokio_util::task::AbortOnDropHandle;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::key::check_key;
use crate::sandbox::Sandbox;
use crate::sandbox::commands::describe_request;

/// The pause between two looks doubles between these.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Clients that wait for the command have this time to read its exit code and its last output.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// Returns the main command that a creation asks for.
pub(crate) fn plan_main_command(key: Option<String>, removes: bool) -> Result<Option<MainCommand>> {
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
        if (sandbox.running_commands().lock().iter()).any(|running| running.key == *key) {
            return Ok(false);
        }
        // This waits for the end of the instance's start.
        let epoch = sandbox.lock_turn_state().await.epoch;
        let Some(turn) = self.host.store.find_turn(sandbox.id, key).await? else {
            // After a restore or a restart of the daemon, only a request lets its turn end.
            if let Some(request) = self.find_request().await {
                let call = calls::run_exec(&sandbox.id.to_string(), &request);
                self.api
                    .ask(&call)
                    .await
                    .map_err(HostError::caused_by)?
                    .next_event()
                    .await
                    .ok();
            }
            return Ok(false);
        };
        let ended = MainCommand {
            exit_code: turn.record.result.map(|result| result.status.shell_code()),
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

    async fn find_request(&self) -> Option<ExecRequest> {
        if self.sandbox.state() != SandboxState::Running {
            return None;
        }
        for member in self.sandbox.list_members() {
            if let Ok(details) = member.init.describe(&self.command.key).await {
                return Some(describe_request(member.service, details.request));
            }
        }
        None
    }
}
