//! Steps that start from a checkpoint, or change which ones exist.

use tidepool_cluster_tests::api::calls;
use tidepool_proto::CheckpointId;
use tidepool_proto::api::changes::PatchQuery;
use tidepool_proto::api::{CheckpointInfo, ForkRequest, MergeRequest, RestoreRequest};

use super::life::{check_verification, forget_sandbox, note_rollback};
use super::turns::{acknowledge_key, draw_command, run_command, save_memory, take_turn};
use crate::plan::model::{Sandbox, State};
use crate::plan::script::{Action, GROUP, GROUP_WITH_VOLUME};
use crate::rig::client::unless_gone;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Lists the checkpoints, among which must be all that nothing was allowed to remove.
pub(super) fn list_checkpoints(world: &World, sandbox: &Sandbox) -> Checked<Vec<CheckpointInfo>> {
    let name = &sandbox.name;
    let listed = world.client.ask(|| calls::list_checkpoints(name))?;
    let promised = if world.has_had_rule {
        &sandbox.kept
    } else {
        &sandbox.checkpoints
    };
    let missing = promised
        .iter()
        .find(|id| listed.iter().all(|found| found.id != **id));
    Kind::MissingCheckpoint.unless(missing.is_none() && !listed.is_empty(), || {
        format!(
            "{name} has {} checkpoints, and lacks {missing:?}",
            listed.len()
        )
    })?;
    Ok(listed)
}

/// Picks a checkpoint whose state the model knows exactly.
pub(super) fn pick_checkpoint(
    world: &mut World,
    sandbox: &Sandbox,
) -> Checked<Option<(CheckpointId, State)>> {
    let listed = list_checkpoints(world, sandbox)?;
    let picked = world.random.pick(&listed);
    Ok(sandbox
        .history
        .get(&picked.turn)
        .map(|state| (picked.id, state.clone())))
}

/// Checks that a rule may have removed a checkpoint that a request did not find, and has done so.
pub(super) fn confirm_removal(world: &World, sandbox: &Sandbox, id: CheckpointId) -> Checked {
    let is_gone = list_checkpoints(world, sandbox)?
        .iter()
        .all(|listed| listed.id != id);
    Kind::Refused.unless(is_gone && world.has_had_rule, || {
        format!(
            "a restore of checkpoint {id} of {} does not find it, or a part of it",
            sandbox.name
        )
    })
}

pub(super) fn roll_back(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let Some((id, state)) = pick_checkpoint(world, sandbox)? else {
        return Ok(());
    };
    roll_back_to(world, sandbox, id, state)
}

pub(super) fn roll_back_to(
    world: &mut World,
    sandbox: &mut Sandbox,
    id: CheckpointId,
    state: State,
) -> Checked {
    let request = RestoreRequest {
        checkpoint: Some(id.to_string()),
        files_only: world.random.one_in(6),
        verify: world.setup.verifies,
        key: world.make_name("rollback-"),
        ..Default::default()
    };
    let call = || calls::roll_back(&sandbox.name, &request);
    match world
        .client
        .retry(|entrance| unless_gone(entrance.api.ask(call())))?
    {
        Some(restored) => {
            check_verification(world, &restored)?;
            note_rollback(world, sandbox, &request, state)
        }
        None => confirm_removal(world, sandbox, id),
    }
}

/// Forks the present state or an older one, with or without its memory.
pub(super) fn fork_anywhere(world: &mut World, parent: &mut Sandbox) -> Checked<Option<Sandbox>> {
    let older = pick_checkpoint(world, parent)?.filter(|_| world.random.one_in(3));
    let Some((id, state)) = older else {
        return fork_present(world, parent).map(Some);
    };
    fork_older(world, parent, id, state)
}

/// Returns nothing if a rule has removed the checkpoint.
pub(super) fn fork_older(
    world: &mut World,
    parent: &Sandbox,
    id: CheckpointId,
    state: State,
) -> Checked<Option<Sandbox>> {
    let request = ForkRequest {
        checkpoint: Some(id.to_string()),
        ..draw_fork(world)
    };
    let call = || calls::fork_sandbox(&parent.name, &request);
    match world
        .client
        .retry(|entrance| unless_gone(entrance.api.ask(call())))?
    {
        Some(forked) => {
            check_verification(world, &forked)?;
            Ok(Some(model_fork(parent, request, state)))
        }
        None => confirm_removal(world, parent, id).map(|()| None),
    }
}

fn fork_present(world: &mut World, parent: &mut Sandbox) -> Checked<Sandbox> {
    save_memory(world, parent)?;
    let request = draw_fork(world);
    let forked = world.ask_about(parent, |api| {
        api.ask(calls::fork_sandbox(&parent.name, &request))
    })?;
    check_verification(world, &forked)?;
    Ok(model_fork(parent, request, parent.state.clone()))
}

fn draw_fork(world: &mut World) -> ForkRequest {
    let name = world.make_name("fork-");
    ForkRequest {
        key: name.clone(),
        name,
        files_only: world.random.one_in(6),
        verify: world.setup.verifies,
        ..Default::default()
    }
}

fn model_fork(parent: &Sandbox, request: ForkRequest, state: State) -> Sandbox {
    let state = if request.files_only {
        state.without_memory()
    } else {
        state
    };
    Sandbox {
        resized: parent.resized,
        ..Sandbox::new(request.name, parent.options.clone(), state)
    }
}

/// Lets a fork and its parent each change a file, merges the fork, and forgets it.
pub(super) fn merge_fork(world: &mut World, parent: &mut Sandbox) -> Checked {
    let write = draw_command(world, Action::Write);
    let mut delete = write;
    delete.action = Action::Delete;
    save_memory(world, parent)?;
    run_command(world, parent, delete)?;
    let mut fork = fork_present(world, parent)?;
    // Without this checkpoint, a rule could take the base of the merge.
    let keep = format!("retention keep {} @1", fork.name);
    let client = &world.client;
    if client
        .retry(|entrance| unless_gone(client.try_cli(entrance, &keep)))?
        .is_some()
    {
        run_command(world, &mut fork, write)?;
        check_patch(world, &fork, write.slot)?;
        take_turn(world, parent, Action::Append)?;
        let request = MergeRequest {
            from: fork.name.clone(),
            apply: true,
            prefer: None,
            key: world.make_name("merge-"),
        };
        world.ask_about(parent, |api| {
            api.ask(calls::merge_sandbox(&parent.name, &request))
        })?;
        parent.state.apply(write);
        acknowledge_key(world, parent, &request.key)?;
    }
    forget_sandbox(world, &fork.name)
}

/// Checks that the patch of a fork creates the file of a slot, which the fork has just written.
fn check_patch(world: &World, fork: &Sandbox, slot: u64) -> Checked {
    let top = match [GROUP_WITH_VOLUME, GROUP].map(|option| fork.has_option(option)) {
        [true, _] => "/.volumes/work",
        [_, true] => "/main/w",
        _ => "/w",
    };
    let query = PatchQuery {
        from: "@1".into(),
        dir: Some(format!("{top}/d{}", slot / 2)),
        ..Default::default()
    };
    let patch = world.client.ask(|| calls::make_patch(&fork.name, &query))?;
    let header = format!("diff --git a/f{slot} b/f{slot}\nnew file mode");
    Kind::WrongState.unless(patch.is_complete && patch.text.contains(&header), || {
        format!(
            "the patch of {} lacks f{slot}: {:.200}",
            fork.name, patch.text
        )
    })
}

/// Lists the checkpoints that are neither kept on request nor that of the newest turn.
pub(super) fn list_removable(world: &World, sandbox: &Sandbox) -> Checked<Vec<CheckpointId>> {
    let listed = list_checkpoints(world, sandbox)?;
    let from = sandbox
        .history
        .keys()
        .next_back()
        .map_or(1, |turn| turn.0.max(2) - 1);
    let last_turns = world
        .client
        .ask(|| calls::list_turns(&sandbox.name, from, 1000))?;
    let newest = last_turns.last().map(|turn| turn.checkpoint);
    let ids = listed.iter().map(|checkpoint| checkpoint.id);
    Ok(ids
        .filter(|id| Some(*id) != newest && !sandbox.kept.contains(id))
        .collect())
}

pub(super) fn remove_any_checkpoint(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let removable = list_removable(world, sandbox)?;
    if removable.is_empty() {
        return Ok(());
    }
    let id = *world.random.pick(&removable);
    remove_checkpoint(world, sandbox, id)
}

pub(super) fn remove_checkpoint(world: &World, sandbox: &mut Sandbox, id: CheckpointId) -> Checked {
    let call = || calls::remove_checkpoint(&sandbox.name, &id.to_string());
    world
        .client
        .retry(|entrance| unless_gone(entrance.api.ask(call())))?;
    sandbox.checkpoints.remove(&id);
    Ok(())
}

pub(super) fn keep_checkpoint(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let listed = list_checkpoints(world, sandbox)?;
    let (id, client) = (world.random.pick(&listed).id, &world.client);
    let line = format!("retention keep {} {id}", sandbox.name);
    if client
        .retry(|entrance| unless_gone(client.try_cli(entrance, &line)))?
        .is_none()
    {
        return confirm_removal(world, sandbox, id);
    }
    sandbox.kept.insert(id);
    Ok(())
}
