//! Checkpoints that no command asks for: on request, and before a fork, a merge or a move. Each is
//! a turn of its own, and has the ignored changes too.

use tidepool_proto::api::{SandboxState, TurnInfo};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::generate_key;
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::command::FinishedCommand;

/// Waits for the turns under way, and takes a checkpoint.
pub(crate) async fn checkpoint_now(host: &Host, sandbox: &Sandbox) -> Result<TurnInfo> {
    let mut state = sandbox.begin_turn().await;
    sandbox.running_here(&mut state)?;
    take_checkpoint(host, sandbox, &mut state).await
}

/// Takes a checkpoint of a sandbox that runs here. The caller has begun the turn.
pub(crate) async fn take_checkpoint(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<TurnInfo> {
    let turn = describe_checkpoint();
    sandbox.turns(host).end_turn(state, turn, None).await
}

/// As [`take_checkpoint`], for a caller that needs only the files. If the last checkpoint lacks
/// the processes, this one may lack them too.
pub(crate) async fn take_checkpoint_of_files(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<TurnInfo> {
    let turn = FinishedCommand {
        must_commit: !state.has_process_image(),
        ..describe_checkpoint()
    };
    sandbox.turns(host).end_turn(state, turn, None).await
}

pub(super) fn describe_checkpoint() -> FinishedCommand {
    FinishedCommand {
        is_whole: true,
        ..FinishedCommand::new(generate_key("checkpoint"), "(checkpoint)".into())
    }
}

/// Returns the newest checkpoint of a sandbox, after taking one if it runs here.
pub(crate) async fn take_newest_checkpoint(
    host: &Host,
    sandbox: &Sandbox,
    report: &Reporter,
) -> Result<(CheckpointId, Manifest)> {
    let state = sandbox.state();
    if matches!(state, SandboxState::Running | SandboxState::Paused) {
        report.progress("taking a checkpoint", 0, None);
        checkpoint_now(host, sandbox).await?;
    } else if let Some(newest) = sandbox.turns(host).load_newest_if_journaled().await?
        && newest.rerun().is_some()
    {
        let (name, turn) = (&sandbox.record.name, newest.turn);
        let text = format!(
            "turn {turn} of {name} has no checkpoint yet; repeat the request, after \
             `tidepool restore {name}` if it is dead"
        );
        return Err(HostError::new(ErrorKind::Unavailable, text));
    }
    find_newest_checkpoint(host, sandbox).await
}

/// Reads the checkpoint of a sandbox's newest turn from the store.
pub(crate) async fn find_newest_checkpoint(
    host: &Host,
    sandbox: &Sandbox,
) -> Result<(CheckpointId, Manifest)> {
    let head = host.store.read_head(sandbox.id, sandbox.guess_head());
    let newest = head.await?.newest;
    newest
        .map(|(turn, manifest)| (turn.checkpoint, manifest))
        .ok_or_else(|| HostError::not_found(format!("{} has no checkpoint", sandbox.record.name)))
}
