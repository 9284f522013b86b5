//! Frees the memory of sandboxes on an overfull host, and kills nothing. `daemon/pressure.rs`
//! chooses the sandboxes. See `docs/design/87-placement.md`.
//!
//! An evicted sandbox keeps its assignment. So `cluster/arrival.rs` tries to restore it, finds no
//! room, and passes it on. A host that is alone puts idle sandboxes to sleep instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::Verdict;
use tokio_util::sync::CancellationToken;

use crate::error::{HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::host::placement::is_idle;
use crate::key::generate_key;
use crate::membership::Membership;
use crate::operations::call_gaps::{CallGap, GapSearch};
use crate::operations::give_up::{
    Processes, cut_calls, keep_instance, note_trouble, rescue_files, save_in_gap, thaw_instance,
};
use crate::operations::sleep::{SleepCause, fall_asleep};
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::oom_kills::is_harmed_by_shortage;
use crate::turn::record::build_host_record;

/// No sandbox stands still for longer, whatever holds up the evictions.
const MAX_HOLD: Duration = Duration::from_secs(60);
/// The longest wait for the response of a model. The checkpoint needs the rest of [`MAX_HOLD`].
const MODEL_TIME: Duration = Duration::from_secs(30);
/// That wait may cost this part of the margin below the kernel's limit: a quarter.
const MARGIN_PART: u64 = 4;
const MARGIN_POLL: Duration = Duration::from_millis(20);

/// Returns whether a sandbox could leave the host with all its processes.
pub(crate) fn may_evict(host: &Host, sandbox: &Sandbox) -> bool {
    let info = sandbox.info();
    let is_able = match host.membership {
        Some(_) => matches!(info.state, SandboxState::Running | SandboxState::Paused),
        None => {
            let may_sleep = sandbox.record.sleep_after_s != Some(0);
            info.state == SandboxState::Running && may_sleep && is_idle(sandbox)
        }
    };
    is_able && info.lacks_processes.is_none() && !host.launcher.is_closed()
}

/// Saves a sandbox and ends its instance. Returns false if it runs on.
pub(crate) async fn evict_sandbox(host: Arc<Host>, sandbox: Arc<Sandbox>) -> bool {
    let name = &sandbox.record.name;
    let (evicted, outcome) = match &host.membership {
        Some(membership) => (
            save_and_park(&host, membership, &sandbox).await,
            "it goes on where there is room",
        ),
        None => (
            put_to_sleep(&host, &sandbox).await,
            "it sleeps until its next request",
        ),
    };
    if let Err(error) = evicted {
        tracing::warn!(sandbox = %name, %error, "cannot evict a sandbox from a full host");
        return false;
    }
    tracing::info!(sandbox = %name, "evicted a sandbox from a full host");
    let message = format!("evicted sandbox {name} from its full host; {outcome}");
    let event = NewEvent::new("sandbox.evicted", message);
    host.events.note(event.about(name, sandbox.id));
    true
}

async fn put_to_sleep(host: &Host, sandbox: &Sandbox) -> Result<()> {
    let unused = sandbox.sleep.lock_if_unused();
    let unused = unused.ok_or_else(|| HostError::conflict("a request uses it"))?;
    fall_asleep(
        host,
        sandbox,
        (&unused, &CallGap::default()),
        SleepCause::Pressure,
    )
    .await
    .map(drop)
}

async fn save_and_park(host: &Host, membership: &Membership, sandbox: &Sandbox) -> Result<()> {
    let mut search = GapSearch::default();
    let deadline = tokio::time::Instant::now() + MODEL_TIME;
    loop {
        let gap = tokio::select! {
            biased;
            gap = search.wait_for_gap(sandbox) => gap,
            _ = tokio::time::timeout_at(deadline, wait_for_danger(host)) => CallGap::default(),
        };
        match park_in_gap(host, membership, sandbox, &gap).await {
            Err(e) if e.is_for_begun_call() => {}
            parked => return parked,
        }
    }
}

async fn park_in_gap(
    host: &Host,
    membership: &Membership,
    sandbox: &Sandbox,
    gap: &CallGap<'_>,
) -> Result<()> {
    let mut state = sandbox.begin_turn().await;
    sandbox.running_here(&mut state)?;
    save_in_gap(
        host,
        sandbox,
        &mut state,
        ("eviction", Processes::Required),
        gap,
    )
    .await?;
    if let Some(why) = sandbox.info().lacks_processes {
        keep_instance(host, sandbox, &mut state).await;
        let text = format!("it would lose its processes: {why}");
        return Err(HostError::conflict(text));
    }
    cut_calls(host, sandbox);
    park_sandbox(host, membership, sandbox, &mut state).await
}

/// Saves a sandbox that no other host takes, since this machine is about to end. The sandbox then
/// waits for a host, as after an eviction.
pub(crate) async fn save_before_end(host: Arc<Host>, sandbox: Arc<Sandbox>) {
    let Some(membership) = &host.membership else {
        return;
    };
    let Some(_work) = membership.begin_work(sandbox.id) else {
        return;
    };
    let mut search = GapSearch::default();
    let (_gap, mut state, saved) = loop {
        let gap = tokio::select! {
            biased;
            gap = search.wait_for_gap(&sandbox) => gap,
            () = membership.last_call.wait() => CallGap::default(),
        };
        let mut state = sandbox.lock_turn_state().await;
        if sandbox.running_here(&mut state).is_err() {
            return;
        }
        let way = ("drain", Processes::Required);
        match save_in_gap(&host, &sandbox, &mut state, way, &gap).await {
            Err(e) if e.is_for_begun_call() => {}
            saved => break (gap, state, saved),
        }
    };
    if let Err(error) = saved {
        rescue_files(&host, &sandbox, &mut state, "drain", &error).await;
    }
    cut_calls(&host, &sandbox);
    if let Err(error) = park_sandbox(&host, membership, &sandbox, &mut state).await {
        tracing::warn!(sandbox = %sandbox.record.name, %error, "cannot end a saved instance");
    }
}

/// Returns once the sandboxes have grown so far that an eviction must not wait any longer.
async fn wait_for_danger(host: &Host) {
    let total = host.room.total_bytes;
    let margin = host.limits.total.memory_bytes.saturating_sub(total);
    while host.room.last_used() <= total + margin / MARGIN_PART {
        tokio::time::sleep(MARGIN_POLL).await;
    }
}

async fn park_sandbox(
    host: &Host,
    membership: &Membership,
    sandbox: &Sandbox,
    state: &mut TurnState,
) -> Result<()> {
    let (room, id) = (host.room.clone(), sandbox.id);
    let sizes = tasks::spawn_blocking(move || room.measure_each(|other| *other == id)).await?;
    (membership.moves).note_eviction(id, sizes.into_values().sum());
    host.launcher.tear_down(sandbox, state).await?;
    membership.request_renewal();
    Ok(())
}

/// Ends an instance in which the kernel has killed a process for the host's shortage. The sandbox
/// goes on from its last checkpoint, as after a failover.
pub(crate) async fn rescue_sandbox(host: Arc<Host>, sandbox: Arc<Sandbox>) {
    let mut state = sandbox.lock_turn_state().await;
    let is_harmed = (state.running.as_ref()).is_some_and(|r| is_harmed_by_shortage(&host, r));
    let Some(membership) = host.membership.as_ref().filter(|_| is_harmed) else {
        return;
    };
    let what = format!("goes on from turn {}", state.turn);
    let why = "its host ran out of memory before it could evict a sandbox";
    note_trouble(&host, &sandbox, "sandbox.unsaved", &what, why);
    sandbox.note_incident(&host, &mut state, Disturbance::MemoryKill.judge());
    if let Err(error) = commit_incidents(&host, &sandbox, &mut state).await {
        tracing::warn!(sandbox = %sandbox.record.name, %error, "cannot record a kill");
    }
    if let Err(error) = park_sandbox(&host, membership, &sandbox, &mut state).await {
        tracing::warn!(sandbox = %sandbox.record.name, %error, "cannot end a harmed instance");
    }
}

/// Commits a turn that names the last checkpoint, so that the next instance tells the incidents.
async fn commit_incidents(host: &Host, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
    let newest = host.store.newest_turn(sandbox.id).await?;
    // A later turn would keep the restore from running a journaled command again.
    let Some(newest) = newest.filter(|turn| turn.rerun().is_none()) else {
        return Ok(());
    };
    let (key, text) = (generate_key("kill"), "(the host ran out of memory)".into());
    let turn = newest.turn.next();
    let mut record = build_host_record(turn, &key, text, Verdict::Clean, newest.checkpoint);
    sandbox.add_page(state, &mut record, None);
    record.conversation.unseen_from = newest.conversation.unseen_from;
    sandbox.turns(host).commit_record(state, &record).await
}

/// Freezes a sandbox until `release`. Its state stays locked, so its commands and turns wait.
pub(crate) async fn hold_sandbox(
    host: Arc<Host>,
    sandbox: Arc<Sandbox>,
    release: CancellationToken,
) {
    let Some(mut state) = release.run_until_cancelled(sandbox.lock_turn_state()).await else {
        return;
    };
    let Ok(running) = sandbox.active_here(&mut state) else {
        return;
    };
    if let Err(error) = sandbox.turns(&host).freeze_instance(running).await {
        tracing::warn!(sandbox = %sandbox.record.name, %error, "cannot freeze a growing sandbox");
        return;
    }
    let since = Instant::now();
    tokio::select! {
        _ = tokio::time::timeout(MAX_HOLD, release.cancelled()) => {}
        _ = host.wait_for_lost_lease() => {}
    }
    running.jobs.note_freeze(since.elapsed().as_millis() as u64);
    sandbox.note_loss(&host, since.elapsed());
    running.update_pause_mark(&host);
    thaw_instance(&host, &sandbox, running.instance.clone()).await;
}
