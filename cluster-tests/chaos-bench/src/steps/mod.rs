//! Takes one step: sends its requests, compares the responses with the model, and updates that.

mod access;
pub(crate) mod audit;
mod e2b;
mod egress;
mod expiry;
mod following;
mod groups;
mod history;
pub(crate) mod hosts;
mod images;
mod incidents;
mod life;
mod lifetimes;
mod logs;
mod model_calls;
mod own_size;
mod placement;
mod ready;
mod resize;
mod secret;
pub(crate) mod store;
mod teams;
mod terminal;
mod trainers;
mod turns;
mod volumes;

use tidepool_cluster_tests::random::Random;
use tidepool_proto::api::SandboxState::{Dead, Paused, Running};

use crate::plan::model::Sandbox;
use crate::plan::script::{Action, Fault, NO_MOUNT, Operation, SANDBOXES, SMALL_MEMORY, Step};
use crate::rig::faults;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Returns false if the step does not apply.
pub(crate) fn take_step(world: &mut World, step: Step) -> Checked<bool> {
    world.random = Random::new(step.seed.into());
    world.client.choice.set(step.seed as usize);
    if !world.sandboxes.contains_key(&step.place) {
        life::create_sandbox(world, step.place)?;
    }
    if !applies(world, step) {
        return Ok(false);
    }
    let needs_calm = matches!(
        step.operation,
        Operation::Fault(_)
            | Operation::Settle
            | Operation::Audit
            | Operation::Grow
            | Operation::ReplaceHost
            | Operation::Reclaim
    );
    // A killed sandbox is neither paused nor running, and a backup would keep that.
    let needs_life = matches!(
        step.operation,
        Operation::Pause
            | Operation::Backup
            | Operation::Drain
            | Operation::Overfill
            | Operation::RestartTrainer
            | Operation::CrashCalls
            | Operation::FollowIntoFork
    );
    // Without any space on its host, a sandbox's write may fail halfway.
    let needs_space = step.operation != Operation::Turn(Action::Read);
    let is_full = world.open_fault == Some(Fault::WriteBackToFullDisk);
    let must_wait = (needs_life && world.may_have_killed) || (needs_space && is_full);
    if needs_calm || must_wait || world.has_fault_ended() {
        world.settle()?;
    }
    let done = dispatch(world, step);
    for sandbox in world.sandboxes.values() {
        world
            .ticks
            .check(&sandbox.name, sandbox.phase == Running || done.is_err())?;
    }
    world.payments.check()?;
    done?;
    check_repeated_work(world).map(|()| true)
}

/// Only a fault, or a request that gives an instance up unsaved, may make a process repeat work.
fn check_repeated_work(world: &mut World) -> Checked {
    if world.may_lose_work() {
        world.forgive_all_losses();
        return Ok(());
    }
    for Sandbox { name, .. } in world.sandboxes.values() {
        if let Some(count) = world.ticks.find_repeat(name) {
            Kind::RunsTwice.unless(world.has_failed_over(name)?, || {
                format!("after a planned stop, {name} repeats its work from tick {count} on")
            })?;
        }
    }
    Ok(())
}

fn applies(world: &World, step: Step) -> bool {
    let sandbox = &world.sandboxes[&step.place];
    let (runs, is_cluster) = (sandbox.phase == Running, world.setup.hosts > 1);
    match step.operation {
        Operation::Turn(Action::Agent) => {
            runs && (sandbox.has_option("--agent") || sandbox.has_option("--model-at"))
        }
        Operation::AddRules => runs && egress::is_unfiltered(sandbox),
        Operation::Turn(Action::FillBytes | Action::FillInodes) => {
            runs && sandbox.has_option("--disk")
        }
        Operation::Turn(Action::FillMemory) => runs && sandbox.has_option("--memory"),
        Operation::Turn(Action::FillPids) => runs && sandbox.has_option("--pids"),
        Operation::Turn(Action::Trace) => runs && !sandbox.has_option("--require-processes"),
        Operation::Turn(_)
        | Operation::Upload
        | Operation::Checkpoint
        | Operation::Pause
        | Operation::Restore
        | Operation::Sleep
        | Operation::Terminal
        | Operation::Merge => runs,
        Operation::Transact | Operation::RevokeRules => runs && sandbox.has_option("--writes"),
        Operation::Replay => runs && sandbox.last_command.is_some(),
        Operation::ReadLog => sandbox.last_command.is_some(),
        Operation::Resize => !sandbox.has_option("--isolation=vm"),
        Operation::ShareVolume | Operation::HandOverVolume => sandbox.volume.is_some(),
        Operation::KeepReady | Operation::ReturnInSeries => {
            runs && sandbox.has_option(NO_MOUNT) && !sandbox.has_option("--isolation=vm")
        }
        Operation::Wake => !runs,
        Operation::Stop => sandbox.phase != Dead,
        Operation::Rollback => sandbox.phase != Paused,
        Operation::Move | Operation::Drain | Operation::Reclaim => {
            is_cluster && sandbox.phase != Dead
        }
        Operation::ReplaceHost | Operation::Rebalance => is_cluster,
        Operation::Overfill => world.setup.host_options.iter().any(|o| o == SMALL_MEMORY),
        Operation::Grow => is_cluster && hosts::find_free_number(world).is_some(),
        Operation::RestoreBackup => world.backup.contains_key(&step.place),
        Operation::Fault(Fault::KillInit | Fault::KillHelper) => world
            .sandboxes
            .values()
            .all(|sandbox| sandbox.phase != Paused),
        Operation::Fault(fault) => faults::is_possible(fault, &world.setup),
        _ => true,
    }
}

fn dispatch(
    world: &mut World,
    Step {
        operation, place, ..
    }: Step,
) -> Checked {
    match operation {
        Operation::Turn(action) => lend(world, place, |world, sandbox| {
            turns::take_turn(world, sandbox, action)
        }),
        Operation::Replay => lend(world, place, turns::replay_command),
        Operation::Upload => lend(world, place, turns::upload_file),
        Operation::Checkpoint => lend(world, place, turns::take_checkpoint),
        Operation::Pause => lend(world, place, life::pause_sandbox),
        Operation::Stop => lend(world, place, life::stop_sandbox),
        Operation::Wake => lend(world, place, life::wake_sandbox),
        Operation::Restore => lend(world, place, life::restore_sandbox),
        Operation::Sleep => lend(world, place, life::sleep_and_wake),
        Operation::Expire => lifetimes::let_expire(world),
        Operation::ExpireByRule => expiry::expire_by_rule(world),
        Operation::Resize => lend(world, place, resize::resize_sandbox),
        Operation::ReadLog => lend(world, place, logs::read_last_output),
        Operation::ShareVolume => lend(world, place, volumes::share_volume),
        Operation::HandOverVolume => volumes::hand_over_volume(world, place),
        Operation::VisitAsTeam => teams::visit_as_team(world),
        Operation::RevokeAfterBackup => teams::revoke_after_backup(world),
        Operation::VisitByE2b => e2b::visit_by_e2b(world),
        Operation::Terminal => lend(world, place, terminal::type_in_terminal),
        Operation::Pull => images::pull_image(world),
        Operation::Build => images::build_image(world),
        Operation::RunDetached => life::run_detached(world),
        Operation::RestartTrainer => trainers::restart_trainer(world),
        Operation::CrashCalls => model_calls::crash_calls(world),
        Operation::FollowIntoFork => following::follow_into_fork(world),
        Operation::CreateSeries => life::create_series(world),
        Operation::KeepReady => lend(world, place, ready::keep_ready),
        Operation::ReturnInSeries => lend(world, place, ready::return_in_series),
        Operation::Forget => life::clear_place(world, place),
        Operation::Rollback => lend(world, place, history::roll_back),
        Operation::Fork => {
            let next = (place + 1) % SANDBOXES;
            life::clear_place(world, next)?;
            let fork = lend(world, place, history::fork_anywhere)?;
            world.sandboxes.extend(fork.map(|fork| (next, fork)));
            Ok(())
        }
        Operation::Merge => lend(world, place, history::merge_fork),
        Operation::RemoveCheckpoint => lend(world, place, history::remove_any_checkpoint),
        Operation::KeepCheckpoint => lend(world, place, history::keep_checkpoint),
        Operation::Transact => lend(world, place, egress::run_transaction),
        Operation::RevokeRules => lend(world, place, egress::revoke_rules),
        Operation::AddRules => lend(world, place, egress::add_rules),
        Operation::ChangeSecret => egress::change_secret(world),
        Operation::ReplaceImage => store::replace_image(world),
        Operation::Retention => store::set_rule(world, place),
        Operation::Collect => store::collect_garbage(world),
        Operation::Scrub => store::scrub_store(world),
        Operation::Backup => store::back_up(world),
        Operation::RestoreBackup => store::restore_backup(world, place),
        Operation::Move => lend(world, place, hosts::move_sandbox),
        Operation::Drain => hosts::drain_holder(world, place),
        Operation::Rebalance => placement::rebalance_guests(world, place),
        Operation::Overfill => placement::overfill_holder(world, place),
        Operation::Grow => hosts::add_host(world),
        Operation::ReplaceHost => hosts::replace_holder(world, place),
        Operation::Reclaim => lend(world, place, hosts::visit_spot_host),
        Operation::Settle => Ok(()),
        Operation::Audit => audit::audit_checkpoints(world),
        Operation::Fault(fault) => {
            let target = world.find_holder(&world.sandboxes[&place])?;
            world.begin_fault(fault, target);
            Ok(())
        }
    }
}

/// Takes the model of a sandbox out of the world while `work` changes both.
fn lend<T>(world: &mut World, place: usize, work: impl FnOnce(&mut World, &mut Sandbox) -> T) -> T {
    let mut sandbox = world.sandboxes.remove(&place).expect("the place is taken");
    let forgiven_ms = world.forgiven_ms;
    let result = work(world, &mut sandbox);
    // A fault has ended meanwhile.
    if world.forgiven_ms != forgiven_ms {
        world.forgive_loss(&mut sandbox);
    }
    world.sandboxes.insert(place, sandbox);
    result
}
