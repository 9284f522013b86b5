//! The one way to give up an instance: freeze it, take a checkpoint of everything, commit, and end
//! it without a thaw. Sleeps, stops, moves, drains and a machine's shutdown all go this way. See
//! `docs/design/86-planned-stops.md`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::events::INTERRUPTED;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::Verdict;
use tidepool_proto::{CheckpointId, TurnNo};
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::backend::instance::Instance;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::key::generate_key;
use crate::operations::call_gaps::CallGap;
use crate::operations::verification::{reveal_damage, verify_checkpoint};
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::command::FinishedCommand;
use crate::turn::record::build_host_record;

/// The time between two tries to thaw an instance whose host has no lease.
const THAW_RETRY: Duration = Duration::from_millis(200);

/// The treatment of processes in the last checkpoint of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Processes {
    /// The checkpoint fails if they cannot be dumped.
    Required,
    /// The files alone are committed then, unless the sandbox requires its processes.
    IfPossible,
    Dropped,
}

/// Cancels the calls of an instance that is about to leave this host. Records an event if its agent
/// still waits for its model.
pub(crate) fn cut_calls(host: &Host, sandbox: &Sandbox) {
    sandbox.sent_calls.dismiss();
    // Each request under way shares the lock. After a wait that has ended, the caller has it alone.
    let requests = &sandbox.model_requests;
    let is_under_way = requests.try_write().is_err() && requests.try_read().is_ok();
    if is_under_way
        || sandbox
            .call_watch()
            .is_some_and(|calls| calls.has_open_call())
    {
        let what = "leaves its host while its agent waits for a model";
        let why = "the response is lost, and the agent has to send its request again";
        note_trouble(host, sandbox, INTERRUPTED, what, why);
    }
}

/// Lets the next capture wait for the responses to slow writes, until the host has no time left.
async fn keep_patience(host: &Host, sandbox: &Sandbox) -> ! {
    if let Some(proxy) = sandbox.egress().filter(|_| !host.launcher.is_closed()) {
        let _patience = proxy.ledger.begin_patience();
        let last_call = async {
            match &host.membership {
                Some(membership) => membership.last_call.wait().await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = last_call => {}
            _ = host.wait_for_lost_lease() => {}
        }
    }
    pending().await
}

/// Freezes an instance and commits its whole state. The caller then ends the instance, or calls
/// [`keep_instance`]. After a failure, the instance goes on. `occasion` names the turn.
pub(crate) async fn save_instance(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    occasion: &str,
    processes: Processes,
) -> Result<()> {
    save_in_gap(
        host,
        sandbox,
        state,
        (occasion, processes),
        &CallGap::default(),
    )
    .await
}

/// As [`save_instance`].
///
/// # Errors
/// After [`HostError::is_for_begun_call`], the caller drops `gap` and waits for the next gap.
pub(crate) async fn save_in_gap(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    (occasion, processes): (&str, Processes),
    gap: &CallGap<'_>,
) -> Result<()> {
    sandbox.turns(host).announce_pause(state).await?;
    sandbox.log(host).save(state).await;
    let is_pause_saved = sandbox.running_here(state)?.local.is_pause_saved;
    // The instance may have the only whole copy of a file. A machine that will be taken away has no
    // time to offer everything again.
    let is_hurried = (host.membership.as_ref()).is_some_and(|m| m.last_call.is_announced());
    let must_heal = host.disks.computed.is_store_damaged() && !is_hurried;
    if must_heal && let Some((_, manifest)) = &state.previous {
        reveal_damage(&host.store, manifest).await?;
        state.forget_observations();
    } else if is_pause_saved
        && state.has_process_image()
        && sandbox.info().lacks_processes.is_none()
        && processes != Processes::Dropped
    {
        // A second dump has nothing to add, and lets the processes run for a moment if it fails.
        return Ok(());
    }
    let key = generate_key(occasion.split(' ').next().unwrap_or(occasion));
    let turn = FinishedCommand {
        is_whole: true,
        is_last: true,
        yields_to_call: gap.yields_to_call() && processes != Processes::Dropped,
        must_commit: processes == Processes::IfPossible,
        drops_memory: processes == Processes::Dropped,
        ..FinishedCommand::new(key, format!("({occasion})"))
    };
    let mut saved = tokio::select! {
        biased;
        never = keep_patience(host, sandbox) => never,
        saved = sandbox.turns(host).end_turn(state, turn, None) => saved.map(drop),
    };
    if (saved.is_ok() && must_heal && processes == Processes::Required)
        && let Some((_, manifest)) = &state.previous
    {
        let report = Reporter::silent();
        saved = verify_checkpoint(&host.store, manifest, &report)
            .await
            .map(drop);
    }
    if saved.is_err() {
        keep_instance(host, sandbox, state).await;
    }
    saved
}

/// Thaws an instance that [`save_instance`] has frozen. A user's pause stays.
pub(crate) async fn keep_instance(host: &Host, sandbox: &Sandbox, state: &mut TurnState) {
    let Some(running) = state.running.as_mut().filter(|r| !r.local.paused) else {
        return;
    };
    if sandbox.state() != SandboxState::Paused {
        return;
    }
    running.update_pause_mark(host);
    sandbox.note(LifeEvent::SetPaused(false));
    thaw_instance(host, sandbox, running.instance.clone()).await;
}

/// Thaws an instance as soon as this host has a lease.
pub(crate) async fn thaw_instance(host: &Host, sandbox: &Sandbox, instance: Arc<dyn Instance>) {
    let context: Arc<HostContext> = (**host).clone();
    let (dir, name) = (sandbox.dir.0.clone(), sandbox.record.name.clone());
    let thaw = tasks::spawn(async move {
        while instance.is_alive() {
            let Ok(_freezer) = context.lock_freezer(&dir).await else {
                tokio::time::sleep(THAW_RETRY).await;
                continue;
            };
            if let Err(error) = instance.resume().await {
                tracing::error!(sandbox = %name, %error, "cannot thaw a sandbox that stays");
            }
            return;
        }
    });
    // A host that has lost its lease needs the caller's lock before it can thaw anything.
    tokio::select! {
        _ = thaw => {}
        _ = host.wait_for_lost_lease() => {}
    }
}

/// Commits the files of an instance that cannot stay, after its last checkpoint has failed with
/// `error`. An event tells what the sandbox goes on without.
pub(crate) async fn rescue_files(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    occasion: &str,
    error: &HostError,
) {
    // An agent in the middle of a response does better from its last checkpoint and the journal.
    let goes_back = sandbox.record.require_processes
        || (sandbox.order().is_answer_passing() && state.has_process_image());
    let last_turn = state.turn;
    let rescued = if goes_back {
        save_files_aside(host, sandbox, state, occasion).await
    } else {
        let saved = save_instance(host, sandbox, state, occasion, Processes::Dropped).await;
        saved.map(|()| None)
    };
    match rescued {
        Ok(None) => note_lost_processes(host, sandbox, &error.message),
        Ok(Some(files)) => {
            let what = format!(
                "leaves its host and goes on from turn {last_turn}; checkpoint {} has its newest \
                 files",
                files.short()
            );
            note_trouble(host, sandbox, "sandbox.unsaved", &what, &error.message);
        }
        Err(e) => note_lost_changes(host, sandbox, last_turn, &e.message),
    }
}

/// Commits a checkpoint of the files, and then a turn that returns to the checkpoint before.
/// Returns the checkpoint of the files, or `None` if the sandbox goes on from it after all.
async fn save_files_aside(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    occasion: &str,
) -> Result<Option<CheckpointId>> {
    sandbox.turns(host).refresh(state).await?;
    // A later turn would keep the restore from running that command again.
    if state.unsaved == Some(state.turn) {
        let text = "its last command has no checkpoint, and runs again at the restore";
        return Err(HostError::failed(text));
    }
    let before = state.previous.clone();
    let newest = host.store.newest_turn(sandbox.id).await?;
    save_instance(host, sandbox, state, occasion, Processes::Dropped).await?;
    let (Some(before), Some((files, _))) = (before, state.previous.clone()) else {
        return Ok(None);
    };
    let (turn, text) = (
        TurnNo(state.turn.0 + 1),
        format!("(back to {})", before.0.short()),
    );
    let mut record = build_host_record(turn, &generate_key("back"), text, Verdict::Clean, before.0);
    let why = "its host could not save it before it left";
    sandbox.note_incident(host, state, Disturbance::Failover { why }.judge());
    sandbox.add_page(state, &mut record, None);
    record.conversation.unseen_from = newest.and_then(|turn| turn.conversation.unseen_from);
    if let Err(error) = sandbox.turns(host).commit_record(state, &record).await {
        let name = &sandbox.record.name;
        tracing::warn!(sandbox = %name, %error, "cannot return to the last whole checkpoint");
        return Ok(None);
    }
    state.previous = Some(before);
    Ok(Some(files))
}

/// Records an event if the last checkpoint lacks the processes. `why` is the reason.
pub(crate) fn note_lost_processes(host: &Host, sandbox: &Sandbox, why: &str) {
    if sandbox.info().lacks_processes.is_some() {
        let what = "leaves its host with all its files, but without its processes";
        note_trouble(host, sandbox, "sandbox.unsaved", what, why);
    }
}

/// Records that an instance ends without a last checkpoint.
pub(crate) fn note_lost_changes(host: &Host, sandbox: &Sandbox, since: TurnNo, why: &str) {
    let what = format!("leaves its host without its changes since turn {since}");
    note_trouble(host, sandbox, "sandbox.unsaved", &what, why);
}

/// Logs what happens to a sandbox that should leave its host, and records that as an event.
pub(crate) fn note_trouble(host: &Host, sandbox: &Sandbox, kind: &str, what: &str, error: &str) {
    let name = &sandbox.record.name;
    tracing::warn!(sandbox = %name, error, "a sandbox {what}");
    let event = NewEvent::new(kind, format!("sandbox {name} {what}")).about(name, sandbox.id);
    let event = event.with("turn", sandbox.info().turn).with("error", error);
    host.events.note(event);
}
