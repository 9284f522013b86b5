//! Puts sandboxes to sleep in the store, and wakes them. See `docs/design/83-sleep.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom;
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::api::RestoreRequest;
use tidepool_proto::hosts::Host as HostRecord;
use tidepool_proto::placement::Demand;
use tidepool_proto::{Epoch, ErrorKind, ErrorReason, HostId};

use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::events::NewEvent;
use crate::host::Host;
use crate::operations::call_gaps::{CallGap, GapSearch};
use crate::operations::give_up::{Processes, cut_calls, keep_instance, save_in_gap};
use crate::operations::lenders::{needs_lender, restore_at_lender};
use crate::operations::quotas::QuotaShare;
use crate::operations::restore::Restore;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;
use crate::sandbox::sleep::{Unused, Use};

/// How long a user's request for sleep waits for the end of other requests.
const USE_TIME: Duration = Duration::from_secs(2);

/// The reason for a sleep.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SleepCause {
    Request,
    IdleSince(Instant),
    /// The host needs the memory.
    Pressure,
}

fn refuse(sandbox: &Sandbox, why: &str) -> HostError {
    HostError::conflict(format!("{} cannot sleep: {why}", sandbox.record.name))
}

/// Puts a sandbox to sleep for a user. Returns false if it sleeps already.
pub(crate) async fn sleep_now(host: &Host, sandbox: &Sandbox) -> Result<bool> {
    let unused = sandbox.sleep.wait_until_unused(USE_TIME).await;
    let busy = || {
        refuse(
            sandbox,
            "a client waits for a command, or a file request or a connection to a port is open",
        )
    };
    let unused = unused.ok_or_else(busy)?;
    if sandbox.is_asleep() {
        return Ok(false);
    }
    let mut search = GapSearch::default();
    loop {
        let gap = search.wait_for_gap(sandbox).await;
        match fall_asleep(host, sandbox, (&unused, &gap), SleepCause::Request).await {
            Err(e) if e.is_for_begun_call() => {}
            slept => return slept,
        }
    }
}

/// Saves a sandbox and ends it until its next request. It runs on if that would lose anything.
/// Returns false if it stays awake because its agent has asked a model since it was idle.
pub(crate) async fn fall_asleep(
    host: &Host,
    sandbox: &Sandbox,
    (_unused, gap): (&Unused<'_>, &CallGap<'_>),
    cause: SleepCause,
) -> Result<bool> {
    sandbox.wait_for_deferred_checkpoint().await;
    let mut state = sandbox.begin_turn().await;
    sandbox.active_here(&mut state)?;
    let saved = save_in_gap(
        host,
        sandbox,
        &mut state,
        ("checkpoint", Processes::Required),
        gap,
    )
    .await;
    saved.context(format!("{} cannot sleep", sandbox.record.name))?;
    let marked = mark_asleep(host, sandbox, state.epoch, cause).await;
    if !matches!(marked, Ok(true)) {
        keep_instance(host, sandbox, &mut state).await;
        return marked;
    }
    cut_calls(host, sandbox);
    host.comebacks.remove(sandbox.id);
    host.launcher.tear_down(sandbox, &mut state).await?;
    QuotaShare::of(host, sandbox).release().await;
    host.claims.stop_assignment(sandbox.id).await.map(|()| true)
}

/// Notes the sleep of a saved instance in the store, unless it has a reason to stay awake.
async fn mark_asleep(
    host: &Host,
    sandbox: &Sandbox,
    epoch: Epoch,
    cause: SleepCause,
) -> Result<bool> {
    if matches!(cause, SleepCause::IdleSince(since) if sandbox.sleep.has_worked_since(since)) {
        return Ok(false);
    }
    if let Some(why) = sandbox.info().lacks_processes {
        let why = format!("it would lose its processes: {why}");
        return Err(refuse(sandbox, &why));
    }
    let since_ms = now_ms();
    let written = (sandbox.in_store(&host.store)).update_record(epoch, |record, _| {
        record.asleep_since_ms = Some(since_ms);
        record.is_sleep_unasked = cause != SleepCause::Request;
    });
    written.await.map(|()| true)
}

/// Wakes a sandbox if it sleeps, and keeps it awake.
///
/// # Errors
/// The reason `Starting` tells that another host wakes it.
pub(crate) async fn use_sandbox(host: &Arc<Host>, sandbox: &Arc<Sandbox>) -> Result<Use> {
    let using = sandbox.sleep.begin_use().await;
    if sandbox.sleep.since_ms().is_some() {
        // In a task: a client that goes away must not leave half a restore.
        tasks::spawn(wake_sandbox(host.clone(), sandbox.clone())).await??;
    }
    Ok(using)
}

async fn wake_sandbox(host: Arc<Host>, sandbox: Arc<Sandbox>) -> Result<()> {
    let mut state = sandbox.lock_turn_state().await;
    if !sandbox.is_asleep() {
        return Ok(());
    }
    let (name, restore) = (
        &sandbox.record.name,
        Restore::new(&host, &sandbox, Reporter::silent()),
    );
    let demand = describe_sleeper(&host, &sandbox).await;
    if let Some(demand) = &demand
        && let Some(placement) = host.place_one(demand).await
        && placement.host != host.encode_id()
        && wake_elsewhere(&host, &sandbox, &placement.host).await?
    {
        let text = format!("host {} wakes {name}", placement.name);
        return Err(HostError::unavailable(ErrorReason::Starting, text));
    }
    let error = match restore.revive(&mut state, &RestoreRequest::default()).await {
        Ok(_) => {
            let event = NewEvent::new("sandbox.woke", format!("woke sandbox {name}"));
            host.events.note(event.about(name, sandbox.id));
            return Ok(());
        }
        Err(e) => e.context(format!("waking {name}")),
    };
    let is_handed_over = if needs_lender(&host, &sandbox, &error) {
        wake_at_lender(&host, &sandbox).await?
    } else {
        error.kind != ErrorKind::Denied && hand_over(&host, &sandbox, demand).await?
    };
    if is_handed_over {
        return Err(HostError::unavailable(ErrorReason::Starting, error.message));
    }
    Err(error.blame_fleet())
}

/// Returns whether a host that lends the sandbox's mounts has it by now.
async fn wake_at_lender(host: &Host, sandbox: &Sandbox) -> Result<bool> {
    let restore = || calls::restore_sandbox(&sandbox.id.to_string(), &RestoreRequest::default());
    match restore_at_lender(host, sandbox, restore, &[], &Reporter::silent()).await {
        // Another request was faster.
        Err(_) if host.claims.is_wanted(sandbox.id).await? => Ok(true),
        restored => Ok(restored?.is_some()),
    }
}

/// Returns `None` on a host that is alone, and if the restore will fail anyway.
async fn describe_sleeper(host: &Host, sandbox: &Sandbox) -> Option<Demand> {
    host.membership.as_ref()?;
    let (_, manifest, _) = host.store.head(sandbox.id).await.ok()??;
    Some(Demand {
        // A wake here saves each request of this client a way over the network.
        preferred: host.encode_id(),
        has_data: true,
        must_go: true,
        ..host.describe_stored(sandbox, &manifest)
    })
}

/// Leaves the start to the cluster, since it has failed here. Returns whether any host will try.
async fn hand_over(host: &Host, sandbox: &Sandbox, demand: Option<Demand>) -> Result<bool> {
    if host.membership.is_none() {
        return Ok(false);
    }
    if host.claims.is_wanted(sandbox.id).await? {
        return Ok(true);
    }
    if let Some(mut demand) = demand {
        demand.excluded.push(host.encode_id());
        if let Some(placement) = host.place_one(&demand).await {
            return wake_elsewhere(host, sandbox, &placement.host).await;
        }
    }
    // Without the store's advice, any fitting host gets a try.
    let fits = |other: &HostRecord| {
        other.id != host.encode_id()
            && other.takes_sandboxes()
            && other.meets(&sandbox.record.needs)
    };
    let others = host.store.client.hosts().await?.into_iter().filter(fits);
    let chosen = others.choose(&mut rand::rng());
    wake_elsewhere(host, sandbox, &chosen.unwrap_or_default().id).await
}

/// Assigns a sleeping sandbox to the host with the id `target`. Returns whether any host will try.
async fn wake_elsewhere(host: &Host, sandbox: &Sandbox, target: &[u8]) -> Result<bool> {
    let Ok(target) = target.try_into().map(HostId) else {
        return Ok(false);
    };
    QuotaShare::of(host, sandbox).reserve().await?;
    let (client, needs) = (&host.store.client, &sandbox.record.needs);
    match client
        .assign_with_needs(sandbox.id, needs, target, "woken by a request", true)
        .await
    {
        // A third host was faster.
        Err(e) if e.kind() == ErrorKind::Conflict => Ok(true),
        assigned => Ok(assigned.map(|_| true)?),
    }
}
