//! Forks and rollbacks from ready instances. Any fault may remove such an instance, so the steps
//! check only the state that they get.

use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::KeepReady;

use super::history::{
    confirm_removal, fork_older, list_checkpoints, pick_checkpoint, roll_back_to,
};
use super::life::forget_sandbox;
use super::turns::take_turn;
use crate::plan::model::Sandbox;
use crate::plan::script::Action;
use crate::rig::client::unless_gone;
use crate::violation::Checked;
use crate::world::World;

/// The first return takes the requested instances, and the last takes those of the series.
const RETURNS: usize = 3;

pub(super) fn keep_ready(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let Some((id, _)) = pick_checkpoint(world, sandbox)? else {
        return Ok(());
    };
    sandbox.ready = Some(id);
    let request = KeepReady {
        forks: Some(world.random.below(3) as u32),
        rollback: Some(true),
        ttl_s: None,
    };
    let kept = world.client.retry(|entrance| {
        let call = calls::keep_ready(&sandbox.name, &id.to_string(), &request);
        let kept = entrance.api.ask(call);
        unless_gone(kept.inspect_err(|_| world.revive_if_killed(entrance, sandbox)))
    })?;
    kept.map_or_else(|| confirm_removal(world, sandbox, id), |_| Ok(()))
}

pub(super) fn return_in_series(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let mut listed = list_checkpoints(world, sandbox)?.into_iter();
    let found = listed.find(|own| Some(own.id) == sandbox.ready);
    let known = found.and_then(|own| Some((own.id, sandbox.history.get(&own.turn)?.clone())));
    let Some((id, state)) = known else {
        return Ok(());
    };
    for _ in 0..RETURNS {
        if let Some(mut fork) = fork_older(world, sandbox, id, state.clone())? {
            take_turn(world, &mut fork, Action::Check)?;
            forget_sandbox(world, &fork.name)?;
        }
        roll_back_to(world, sandbox, id, state.clone())?;
        take_turn(world, sandbox, Action::Check)?;
        take_turn(world, sandbox, Action::Append)?;
    }
    Ok(())
}
