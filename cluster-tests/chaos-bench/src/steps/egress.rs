//! The way to the outside: transactions, changes of rules, and a secret.

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::network::ip;
use tidepool_proto::api::RestoreRequest;
use tidepool_proto::api::egress::TransactionWrites::{Allow, Defer, Reject};
use tidepool_proto::api::egress::{BeginTransaction, EgressPolicy, WriteState};
use tidepool_proto::api::egress_change::EgressChange;

use super::history::roll_back;
use super::life::note_rollback;
use super::secret::{SECRET, set_secret};
use super::turns::{
    acknowledge_turn, confirm_writes, save_memory, take_checkpoint, take_turn, take_withheld_turn,
};
use crate::plan::model::Sandbox;
use crate::plan::script::Action;
use crate::rig::client::unless_gone;
use crate::rig::machines::CLIENT;
use crate::violation::{Checked, Kind};
use crate::world::World;

/// Runs one command in a transaction, and commits or aborts that.
pub(super) fn run_transaction(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let name = sandbox.name.clone();
    let request = BeginTransaction {
        writes: *world.random.pick(&[Defer, Defer, Reject, Allow]),
        key: world.make_name("transaction-"),
    };
    world.ask_about(sandbox, |api| confirm_writes(api, &name))?;
    let begun = world.ask_about(sandbox, |api| {
        api.ask(calls::begin_transaction(&name, &request))
    })?;
    acknowledge_turn(world, sandbox, begun.turn)?;
    let before = sandbox.state.clone();
    let deferred = match request.writes {
        Allow => take_turn(world, sandbox, Action::Write).map(|()| None)?,
        Reject => withhold_write(world, sandbox).map(|_| None)?,
        Defer => Some(withhold_write(world, sandbox)?),
    };
    if world.random.one_in(3) {
        world.ask_about(sandbox, |api| api.ask(calls::abort_transaction(&name)))?;
        let rollback = RestoreRequest {
            key: format!("abort-to-turn-{}", begun.turn),
            ..Default::default()
        };
        return note_rollback(world, sandbox, &rollback, before);
    }
    commit_transaction(world, sandbox, deferred.as_deref())
}

/// A transaction holds a write back even if the rules call it safe to repeat. Returns its key.
fn withhold_write(world: &mut World, sandbox: &mut Sandbox) -> Checked<String> {
    if world.random.one_in(2) {
        return take_withheld_turn(world, sandbox);
    }
    let name = sandbox.name.clone();
    let strict = world.client.ask(|| calls::show_egress(&name))?;
    let lenient = EgressPolicy {
        repeatable: vec![ip(CLIENT).to_string(), "@models".into()],
        ..strict.clone()
    };
    world.ask_about(sandbox, |api| {
        api.ask(calls::replace_egress(&name, &lenient))
    })?;
    let key = take_withheld_turn(world, sandbox)?;
    let found = world.client.ask(|| calls::show_egress(&name))?;
    Kind::WrongState.unless(found == lenient, || {
        format!("{name} has the rules {found:?}")
    })?;
    world.ask_about(sandbox, |api| {
        api.ask(calls::replace_egress(&name, &strict))
    })?;
    Ok(key)
}

fn commit_transaction(world: &World, sandbox: &Sandbox, deferred: Option<&str>) -> Checked {
    if let Some(key) = deferred {
        world.payments.release(key)?;
    }
    let committed = world.ask_about(sandbox, |api| {
        // An earlier try may have left an unknown outcome, at which a commit stops.
        confirm_writes(api, &sandbox.name)?;
        api.ask(calls::commit_transaction(&sandbox.name))
    })?;
    let Some(key) = deferred.filter(|key| !world.payments.has_arrived(key)) else {
        return Ok(());
    };
    let states = Vec::from_iter(committed.ledger.iter().map(|write| write.state));
    let is_admitted = |state| matches!(state, &WriteState::Unknown | &WriteState::NotSent);
    // A fault may cut the request off before it has an entry.
    let has_cause = !states.is_empty() || world.client.is_disturbed;
    Kind::Refused.unless(has_cause && states.iter().all(is_admitted), || {
        format!("the deferred write of {key} is lost, and the ledger has {states:?}")
    })
}

/// Forbids everything for one command. A rollback before it must bring no permission back.
pub(super) fn revoke_rules(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let name = sandbox.name.clone();
    let open = world.client.ask(|| calls::show_egress(&name))?;
    let closed = EgressPolicy {
        allow_others: false,
        ..open.clone()
    };
    world.ask_about(sandbox, |api| {
        api.ask(calls::replace_egress(&name, &closed))
    })?;
    change_rules_in_parallel(world, sandbox)?;
    if world.random.one_in(2) {
        roll_back(world, sandbox)?;
    }
    // Only the rules may hold the write back.
    world.ask_about(sandbox, |api| confirm_writes(api, &name))?;
    let key = take_withheld_turn(world, sandbox)?;
    world.payments.release(&key)?;
    world.ask_about(sandbox, |api| api.ask(calls::replace_egress(&name, &open)))?;
    take_checkpoint(world, sandbox)
}

pub(super) fn is_unfiltered(sandbox: &Sandbox) -> bool {
    let has_rules = sandbox.has_option("--writes") || sandbox.has_option("--model-at");
    sandbox.has_option("--network") && !has_rules
}

pub(super) fn add_rules(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    save_memory(world, sandbox)?;
    let name = sandbox.name.clone();
    let rules = EgressPolicy {
        allow: vec![world.make_name("host-") + ".test"],
        ..EgressPolicy::default()
    };
    world.ask_about(sandbox, |api| api.ask(calls::replace_egress(&name, &rules)))?;
    if world.random.one_in(2) {
        roll_back(world, sandbox)?;
    }
    take_turn(world, sandbox, Action::Check)?;
    let found = world.client.ask(|| calls::show_egress(&name))?;
    Kind::WrongState.unless(found == rules, || format!("{name} has the rules {found:?}"))
}

/// Sends a revocation and three permissions at once, through all hosts. None of them may be lost.
fn change_rules_in_parallel(world: &World, sandbox: &Sandbox) -> Checked {
    let name = &sandbox.name;
    let build = |allow: &str, revoke: Option<&str>| EgressChange {
        allow: vec![allow.into()],
        revoke: revoke.into_iter().map(String::from).collect(),
        missing_ok: true,
        ..EgressChange::default()
    };
    let first = build("OLD.test.", None);
    world.ask_about(sandbox, |api| api.ask(calls::change_egress(name, &first)))?;
    let wanted = ["a.test", "b.test", "c.test"];
    let changes = wanted.map(|new| build(new, (new == "b.test").then_some("old.test")));
    let apis = world.client.entrances.iter().map(|e| &e.api).cycle();
    let are_done = std::thread::scope(|scope| {
        let tries = Vec::from_iter(changes.iter().zip(apis).map(|(change, api)| {
            scope.spawn(move || api.ask(calls::change_egress(name, change)).is_ok())
        }));
        Vec::from_iter(
            tries
                .into_iter()
                .map(|tried| tried.join().expect("no panic")),
        )
    });
    for (change, _) in changes.iter().zip(are_done).filter(|(_, is_done)| !is_done) {
        world.ask_about(sandbox, |api| api.ask(calls::change_egress(name, change)))?;
    }
    let allowed = world.client.ask(|| calls::show_egress(name))?.allow;
    let has = |rule: &str| allowed.iter().any(|known| known == rule);
    Kind::WrongState.unless(wanted.into_iter().all(has) && !has("OLD.test."), || {
        format!("a parallel change of the rules is lost: {name} may reach {allowed:?}")
    })
}

/// Checks that the secret is as acknowledged, and then replaces or removes it.
pub(super) fn change_secret(world: &mut World) -> Checked {
    let listed = world.client.ask(calls::list_secrets)?;
    let (found, wanted) = (
        listed.first().map(|s| &s.hosts),
        world.secret_hosts.as_ref(),
    );
    Kind::WrongState.unless(found == wanted, || {
        format!("the secret is for {found:?}, not {wanted:?}")
    })?;
    if world.random.one_in(2) {
        return set_secret(world);
    }
    world.secret_hosts = None;
    let client = &world.client;
    let removed =
        client.retry(|entrance| unless_gone(entrance.api.ask(calls::remove_secret(SECRET))));
    removed.map(drop)
}
