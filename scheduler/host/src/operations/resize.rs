//! Gives a sandbox new limits on this host. `cluster/resize.rs` calls these steps in their order.
//! See `docs/design/97-logs-and-resizing.md`.

use std::sync::Arc;

use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ResizeSandbox, SandboxLimits};

use crate::backend::abilities::Ability;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::operations::call_gaps::{CallGap, GapSearch};
use crate::operations::deaths::handle_death;
use crate::operations::give_up::{Processes, keep_instance, save_in_gap};
use crate::operations::quotas::QuotaShare;
use crate::operations::restore::Restore;
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::commands::is_of_ssh;
use crate::sandbox::limits::{check_cpu_shares, read_limits, set_limits};
use crate::sandbox::record::LocalRecord;
use crate::sandbox::{Sandbox, TurnState};
use crate::state::limits::Machine;

/// Checks a request against the sandbox's present limits and this machine, and returns the new
/// limits.
pub(crate) fn plan_limits(
    host: &Host,
    sandbox: &Sandbox,
    request: ResizeSandbox,
) -> Result<SandboxLimits> {
    if request == ResizeSandbox::default() {
        let text = "name a new limit: --memory, --cpus, --pids or --disk";
        return Err(HostError::invalid(text));
    }
    Ability::Resize.require(&sandbox.record.name, &sandbox.record.spec)?;
    check_cpu_shares(&sandbox.record.spec, request.cpu_millis)?;
    let mut spec = sandbox.present_record().spec;
    let old = read_limits(&host.limits.complete(spec.clone(), 0));
    let new = SandboxLimits {
        memory_bytes: request.memory_bytes.or(spec.memory_bytes),
        pids: request.pids.or(spec.pids),
        disk_bytes: request.disk_bytes.or(spec.disk_bytes),
        cpu_millis: request.cpu_millis.or(spec.cpu_millis),
    };
    set_limits(&mut spec, new);
    spec.validate()?;
    let count = |pids: Option<u32>| pids.map(u64::from);
    let most_pids = u64::from(host.limits.total.pids);
    let most_disk = Machine::read(host.state.root())?.disk_bytes;
    for (option, old, new, most) in [
        ("--memory", old.memory_bytes, request.memory_bytes, u64::MAX),
        ("--pids", count(old.pids), count(request.pids), most_pids),
        ("--disk", old.disk_bytes, request.disk_bytes, most_disk),
    ] {
        let Some((old, new)) = old.zip(new) else {
            continue;
        };
        let show = |value: u64| match option {
            "--pids" => value.to_string(),
            _ => format!("{} MiB", value >> 20),
        };
        let why = if new < old {
            format!("it is {}, and can only be raised", show(old))
        } else if new > most.max(old) {
            format!("its host has only {}", show(most))
        } else {
            continue;
        };
        let (name, new) = (&sandbox.record.name, show(new));
        let text = format!("cannot set {option} of {name} to {new}: {why}");
        return Err(HostError::invalid(text));
    }
    Ok(new)
}

/// Stores the new limits, and gives all but that of the disk to the running instance.
pub(crate) async fn change_limits(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    request: ResizeSandbox,
) -> Result<()> {
    let mut state = sandbox.lock_turn_state().await;
    handle_death(host, sandbox, &mut state).await;
    // Another resize may have come first.
    let (stored, _) = sandbox.in_store(&host.store).load_record().await?;
    let (old, new) = (
        sandbox.settings.limits(),
        plan_limits(host, sandbox, request)?,
    );
    let share = QuotaShare::of(host, sandbox);
    if state.running.is_none() {
        share.check_alone(new).await?;
        state.epoch = stored.epoch;
        store_limits(host, sandbox, &state, new).await?;
        // A start reads the record after its claim. One that has claimed it may have read it too.
        if host.claims.is_wanted(sandbox.id).await? {
            let text = format!("{} is starting; repeat the request", sandbox.record.name);
            return Err(HostError::unavailable(ErrorReason::Starting, text));
        }
        return Ok(());
    }
    share.resize(new).await?;
    let mut changed = store_limits(host, sandbox, &state, new).await;
    if changed.is_ok() {
        changed = limit_instance(sandbox, &mut state, new).await;
    }
    if changed.is_err() {
        let undone = [
            limit_instance(sandbox, &mut state, old).await,
            store_limits(host, sandbox, &state, old).await,
            share.resize(old).await,
        ];
        tracing::info!(sandbox = %sandbox.record.name, ?undone, "undid a resize that failed");
    }
    sandbox.publish(&state);
    changed
}

async fn store_limits(
    host: &Host,
    sandbox: &Sandbox,
    state: &TurnState,
    limits: SandboxLimits,
) -> Result<()> {
    if limits != sandbox.settings.limits() {
        host.ready
            .discard_all_of(sandbox.id, "the sandbox was resized");
    }
    let updated = sandbox
        .in_store(&host.store)
        .update_record(state.epoch, |record, _| {
            set_limits(&mut record.spec, limits)
        });
    updated.await
}

async fn limit_instance(
    sandbox: &Sandbox,
    state: &mut TurnState,
    limits: SandboxLimits,
) -> Result<()> {
    let running = sandbox.running_here(state)?;
    let mut spec = running.local.spec.clone();
    let limits = SandboxLimits {
        memory_bytes: limits.memory_bytes.or(spec.memory_bytes),
        pids: limits.pids.or(spec.pids),
        disk_bytes: spec.disk_bytes,
        cpu_millis: limits.cpu_millis,
    };
    set_limits(&mut spec, limits);
    running.instance.change_limits(&spec).await?;
    let local = LocalRecord {
        spec,
        ..running.local.clone()
    };
    sandbox.dir.save(&local)?;
    running.local = local;
    Ok(())
}

/// Refuses a larger disk while a command has input, which the switch to that disk could lose.
pub(crate) fn check_no_input(sandbox: &Sandbox) -> Result<()> {
    let commands = sandbox.running_commands().lock();
    let Some(command) = commands.iter().find(|command| command.is_interactive) else {
        return Ok(());
    };
    let session = if is_of_ssh(&command.key) {
        "the SSH session of "
    } else {
        ""
    };
    Err(HostError::conflict(format!(
        "the disk of {} cannot grow while a command has a terminal or input; \
         end {session}`{}` first",
        sandbox.record.name, command.command
    )))
}

/// Restores a running instance onto a new disk, if its record asks for a larger one. After a
/// failure, it goes on with its old disk.
pub(crate) async fn grow_disk(host: &Host, sandbox: &Arc<Sandbox>) -> Result<()> {
    let is_due = || sandbox.info().limits.disk_bytes < sandbox.settings.limits().disk_bytes;
    if !is_due() {
        return Ok(());
    }
    sandbox.wait_for_deferred_checkpoint().await;
    let mut search = GapSearch::default();
    let (state, disk_bytes, replaced) = loop {
        let gap = search.wait_for_gap(sandbox).await;
        let mut state = sandbox.begin_turn().await;
        let disk_bytes = sandbox.running_here(&mut state)?.local.spec.disk_bytes;
        if !is_due() {
            return Ok(());
        }
        let replaced = replace_disk(host, sandbox, &mut state, gap).await;
        if !replaced.as_ref().is_err_and(HostError::is_for_begun_call) {
            break (state, disk_bytes, replaced);
        }
    };
    if replaced.is_err() {
        let limits = SandboxLimits {
            disk_bytes,
            ..sandbox.settings.limits()
        };
        if let Err(error) = store_limits(host, sandbox, &state, limits).await {
            tracing::info!(sandbox = %sandbox.record.name, %error, "cannot undo a larger disk");
        }
    }
    replaced.context(format!(
        "the disk of {} keeps its size",
        sandbox.record.name
    ))
}

async fn replace_disk(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    state: &mut TurnState,
    gap: CallGap<'_>,
) -> Result<()> {
    check_no_input(sandbox)?;
    let from = state.epoch;
    sandbox.joined_epochs.join(from, from);
    save_in_gap(host, sandbox, state, ("resize", Processes::Required), &gap).await?;
    if let Some(why) = sandbox.info().lacks_processes {
        keep_instance(host, sandbox, state).await;
        let text = format!("a restore would lose its processes: {why}");
        return Err(HostError::conflict(text));
    }
    let restore = Restore::unattended(host, sandbox, Occasion::Plan);
    let renewed = restore.renew_instance(state).await;
    if let Some(running) = &mut state.running {
        running.update_pause_mark(host);
        sandbox.joined_epochs.join(from, running.local.epoch);
    }
    keep_instance(host, sandbox, state).await;
    renewed.map(drop)
}
