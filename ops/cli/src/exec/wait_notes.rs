//! Tells the user of `exec` why the command has not started: an earlier request with the same key
//! still runs, a checkpoint is being committed, or no host runs the sandbox.

use std::time::Duration;

use tidepool_basics::clock::now_ms;
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::api::{ExecInfo, ExecState};
use tokio::task::AbortHandle;

use crate::client::Client;
use crate::commands::command::list_in_sandbox;
use crate::human;
use crate::key::shell_quote;
use crate::ui::Ui;

/// A command that starts within this time needs no note.
const FIRST_NOTE: Duration = Duration::from_secs(1);
/// The time between two checks for a command that blocks this one.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Prints what a command waits for. Dropping this ends the notes.
pub(super) struct WaitNotes(AbortHandle);

impl WaitNotes {
    /// Begins to watch a request with this key that has not started yet.
    pub(super) fn start(client: &Client, ui: Ui, sandbox: &str, key: &str) -> Self {
        let (client, sandbox, key) = (client.clone(), sandbox.to_owned(), key.to_owned());
        let task = tasks::spawn(async move {
            let (mut noted, mut is_absence_noted) = (None, false);
            tokio::time::sleep(FIRST_NOTE).await;
            loop {
                // Errors are ignored here: the exec request reports them.
                let running = list_in_sandbox(&sandbox, &client).await.unwrap_or_default();
                let is_blocking =
                    |exec: &&ExecInfo| exec.key == key || exec.state == ExecState::Committing;
                let blocking = running.iter().find(is_blocking);
                if let Some(blocking) = blocking.filter(|b| noted.as_ref() != Some(&b.key)) {
                    ui.note(&describe(blocking, now_ms()));
                    noted = Some(blocking.key.clone());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                // Not in the first round, so that a usual failover or wake stays silent.
                if !is_absence_noted
                    && let Ok(info) = client.ask(&calls::show_sandbox(&sandbox)).await
                    && let Some(why) = info.stranded
                {
                    ui.note(&human::escape(&format!("waiting for {sandbox}: {why}")));
                    is_absence_noted = true;
                }
            }
        });
        Self(task.abort_handle())
    }
}

impl Drop for WaitNotes {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Describes the blocking command and, if it still runs, its age and how to end it.
fn describe(blocking: &ExecInfo, now_ms: u64) -> String {
    let command = human::escape(&blocking.command);
    if blocking.state == ExecState::Committing {
        return format!("waiting for the checkpoint after `{command}`");
    }
    let seconds = now_ms.saturating_sub(blocking.started_ms) / 1000;
    format!(
        "waiting for the result of the same command, which has run for {}: `{command}`; \
         to end it: tidepool command kill {} {}",
        human::duration(seconds),
        shell_quote(&human::escape(&blocking.sandbox)),
        shell_quote(&human::escape(&blocking.key)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_names_the_command_its_age_and_how_to_end_it() {
        let mut exec = ExecInfo {
            sandbox: "web".into(),
            key: "k 1".into(),
            command: "make test".into(),
            started_ms: 5_000,
            state: ExecState::Detached,
        };
        assert_eq!(
            describe(&exec, 70_000),
            "waiting for the result of the same command, which has run for 1m 5s: `make test`; \
             to end it: tidepool command kill web 'k 1'"
        );
        exec.state = ExecState::Committing;
        assert!(!describe(&exec, 70_000).contains("kill"));
    }
}
