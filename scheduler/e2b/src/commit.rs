//! Commits work that has no turn of its own: responses of servers in a sandbox, and uploads of many
//! files. Requests that end at about the same time share one turn.

use std::sync::Arc;
use std::time::Instant;

use tidepool_proto::Epoch;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::teams::qualify;
use tokio::sync::Mutex;

use crate::command::Command;
use crate::error::{Code, Result};
use crate::host::generate_id;
use crate::sandbox::Sandbox;

/// The requests of one kind that are under way in one sandbox.
pub(crate) struct CommitGroup {
    sandbox: Sandbox,
    /// The start of the group's last turn, and the sandbox's epoch after it.
    last_turn: Arc<Mutex<Option<(Instant, Epoch)>>>,
}

impl CommitGroup {
    /// Joins the group until the returned value is dropped.
    pub(crate) fn join(sandbox: &Sandbox, kind: &str) -> Self {
        Self {
            last_turn: (sandbox.gateway.turns).share(&qualify(
                sandbox.gateway.team(),
                &format!("{} {kind}", sandbox.id),
            )),
            sandbox: sandbox.clone(),
        }
    }

    pub(crate) fn is_alone(&self) -> bool {
        Arc::strong_count(&self.last_turn) == 1
    }

    /// Commits all that was done so far, by `turn` or by the turn of another member. `epoch` is the
    /// sandbox's from before the work. Returns false if a restore may have undone the work.
    pub(crate) async fn commit(
        &self,
        epoch: Epoch,
        turn: impl Future<Output = Result<()>>,
    ) -> Result<bool> {
        let done = Instant::now();
        let mut last_turn = self.last_turn.lock().await;
        if last_turn.is_some_and(|(began, of)| began > done && of == epoch) {
            return Ok(true);
        }
        let began = Instant::now();
        turn.await?;
        let now = self.sandbox.read_info().await?.epoch;
        *last_turn = Some((began, now));
        Ok(now == epoch)
    }
}

/// Takes a checkpoint. A sandbox that cannot be dumped still serves requests, and saves its files.
pub(crate) async fn commit_state(sandbox: &Sandbox) -> Result<()> {
    match sandbox.take_checkpoint().await {
        Err(e) if e.code == Code::Failed => commit_by_command(sandbox, "/").await,
        taken => taken,
    }
}

/// Ends a turn by a command that only looks at `path`. Unlike a checkpoint, it commits the files
/// even if the processes cannot be dumped.
pub(crate) async fn commit_by_command(sandbox: &Sandbox, path: &str) -> Result<()> {
    let argv = FILE_TOOL.into_iter().chain(["stat", path]);
    let request = ExecRequest {
        argv: argv.map(String::from).collect(),
        user: Some("0".into()),
        cwd: Some("/".into()),
        key: generate_id(),
        ..ExecRequest::default()
    };
    let mut command = Command::new(sandbox, request);
    command.wait_for_end().await.map(drop)
}
