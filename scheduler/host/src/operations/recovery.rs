//! Recovery of sandboxes when the daemon starts. `daemon/startup.rs` calls this.
//!
//! A sandbox that still runs here under the store's epoch is adopted. Its next turn reads all
//! files, since nobody watched it meanwhile. Dead sandboxes are removed from this host. So are
//! unfinished creations, sandboxes with an older epoch, and those that the store does not know.

use std::collections::HashSet;
use std::ffi::OsString;
use std::sync::Arc;

use tidepool_proto::{SandboxId, TurnNo};
use tidepool_runtime::SandboxName;
use tidepool_scheduler_core::incident_book::IncidentBook;
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::task::JoinSet;

use crate::backend::Adoption;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::operations::deaths::record_death;
use crate::operations::gaps::count_restart;
use crate::operations::lifecycle::delete_sandbox;
use crate::operations::reboot::{is_of_earlier_boot, note_comeback};
use crate::sandbox::{Sandbox, TurnState};
use crate::turn::deferred::Rerun;

/// Sandboxes that are recovered at the same time. Most of that time is waiting.
const CONCURRENT_RECOVERIES: usize = 16;

/// Learns the sandboxes that have left anything on this host. A host without a cluster learns all,
/// since it answers for them from memory.
pub(crate) async fn learn_own_sandboxes(host: &Host) -> Result<()> {
    if host.membership.is_none() {
        return host.sandboxes.learn_all().await;
    }
    let (dir, mut ids) = (host.state.sandboxes(), host.comebacks.list());
    // The name of an instance or of a directory begins with the id of its sandbox.
    let parse = |name: &str| name.get(..32)?.parse::<SandboxId>().ok();
    for entry in std::fs::read_dir(&dir).context(format!("reading {}", dir.display()))? {
        let entry = entry.context("reading the sandboxes' directory")?;
        ids.extend(entry.file_name().to_str().and_then(parse));
    }
    let instances = host.backends.list_instances()?;
    ids.extend(instances.iter().filter_map(|name| parse(name.as_str())));
    ids.sort();
    ids.dedup();
    host.sandboxes.learn_each(&ids).await.map(drop)
}

/// Takes over sandboxes, or removes their remains from this host.
pub(crate) async fn recover_sandboxes(
    host: &Arc<Host>,
    sandboxes: Vec<Arc<Sandbox>>,
) -> Result<()> {
    let instances: HashSet<SandboxName> = host.backends.list_instances()?.into_iter().collect();
    let (mut running, mut result) = (JoinSet::new(), Ok(()));
    let mut waiting = sandboxes.into_iter();
    loop {
        // After an error, those under way go on: one that is cut short may stay thawed.
        while running.len() < CONCURRENT_RECOVERIES
            && result.is_ok()
            && let Some(sandbox) = waiting.next()
        {
            let has_instance = sandbox
                .instance_name()
                .is_ok_and(|n| instances.contains(&n));
            let (host, is_here) = (host.clone(), has_instance || sandbox.dir.0.exists());
            running.spawn(async move { recover_sandbox(&host, &sandbox, is_here).await });
        }
        match running.join_next().await {
            Some(recovered) => result = result.and(recovered?),
            None => return result,
        }
    }
}

/// `is_here`: the sandbox has an instance or files on this host.
async fn recover_sandbox(host: &Host, sandbox: &Arc<Sandbox>, is_here: bool) -> Result<()> {
    let (name, mut state) = (&sandbox.record.name, sandbox.lock_turn_state().await);
    if state.turn == TurnNo(0) {
        // Its creation was cut short before it was reported.
        tracing::info!(sandbox = %name, "removed an unfinished creation");
        return delete_sandbox(host, sandbox, &mut state).await;
    }
    // Before its checkpoint is read, which may be of a later release too.
    if let Err(e) = host.check_needs(&sandbox.record.needs) {
        if is_here {
            tracing::warn!(sandbox = %name, error = %e, "cannot adopt running sandbox, stopped it");
            remove_remains(host, sandbox, &mut state).await;
        } else {
            sandbox.advance(&state, LifeEvent::Ended);
        }
        return Ok(());
    }
    state.previous = host.store.head(sandbox.id).await?.map(|(id, m, _)| (id, m));
    if let Some((_, manifest)) = &state.previous {
        sandbox.notices.lock().lacks_processes = host.store.open_notes(manifest)?.lacks_processes;
    }
    if !is_here {
        sandbox.advance(&state, LifeEvent::Ended);
        return Ok(());
    }
    match adopt_sandbox(host, sandbox, &mut state).await {
        Ok(true) => tracing::info!(sandbox = %name, turn = %state.turn, "adopted"),
        Ok(false) => remove_remains(host, sandbox, &mut state).await,
        Err(e) => {
            tracing::warn!(sandbox = %name, error = %e, "cannot adopt running sandbox, stopped it");
            remove_remains(host, sandbox, &mut state).await;
        }
    }
    Ok(())
}

/// Removes a sandbox's remains from this host. Only logs a failure, so that other sandboxes
/// still run.
async fn remove_remains(host: &Host, sandbox: &Sandbox, state: &mut TurnState) {
    if let Err(e) = host.launcher.tear_down(sandbox, state).await {
        tracing::warn!(
            sandbox = %sandbox.record.name, error = %e,
            "cannot remove the remains of a sandbox"
        );
    }
}

/// Takes over a sandbox if it runs here under the store's epoch. Returns whether it did so.
async fn adopt_sandbox(host: &Host, sandbox: &Arc<Sandbox>, state: &mut TurnState) -> Result<bool> {
    let Some(local) = sandbox.dir.load()? else {
        return Ok(false);
    };
    if local.epoch != state.epoch {
        // Another host took over, or a restore was cut short: this copy can never commit again.
        return Ok(false);
    }
    if local.lacks_user_namespace {
        tracing::warn!(
            sandbox = %sandbox.record.name,
            "cannot adopt a sandbox of release 0.1, restoring the files of its last checkpoint; \
             start its processes again"
        );
    }
    if local.lacks_user_namespace || is_of_earlier_boot(sandbox, &local) {
        if !local.has_died {
            note_comeback(host, &local)?;
        }
        return Ok(false);
    }
    let newest = host.store.newest_turn(sandbox.id).await?;
    let Some(((_, manifest), turn)) = state.previous.as_ref().zip(newest.as_ref()) else {
        return Ok(false);
    };
    let book = IncidentBook::adopt(&local.book, &host.store.open_notes(manifest)?.mask, turn);
    state.inherit_divergence(newest.as_ref());
    if let Some(rerun) = newest.as_ref().map(Rerun::of).transpose()?.flatten() {
        if rerun.epoch != local.epoch {
            // A restore was cut short while it ran that command again. It has to start over.
            note_comeback(host, &local)?;
            return Ok(false);
        }
        state.unsaved = Some(state.turn);
    }
    let newest_turn = newest;
    let newest = state.previous.as_ref().map(|(_, manifest)| manifest);
    let adoption = host.launcher.adopt_instance(sandbox, &local, book, newest);
    match adoption.await? {
        Adoption::Alive(running) => {
            if let Some(newest) = &newest_turn {
                count_restart(host, sandbox, &running, newest).await;
            }
            sandbox.absence.lock().has_run_here = true;
            state.running = Some(running);
        }
        Adoption::Dead => {
            record_death(host, sandbox, &local, None);
            host.launcher.report_death(sandbox.id);
            return Ok(false);
        }
        Adoption::Absent => return Ok(false),
    }
    let paused = local.paused;
    if let Err(e) = sandbox.turns(host).announce_pause(state).await {
        tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot note a pause");
    }
    sandbox.advance(state, LifeEvent::Adopted { paused });
    Ok(true)
}

/// Ends and removes sandboxes that the store does not know, and instances that were set aside.
pub(crate) async fn remove_unknown_sandboxes(host: &Host) -> Result<()> {
    let (mut known, mut instances) = (HashSet::new(), HashSet::new());
    for sandbox in host.sandboxes.list() {
        let is_second = sandbox.dir.load()?.is_some_and(|l| l.has_second_name);
        sandbox.use_second_name(is_second);
        known.insert(OsString::from(sandbox.id.to_string()));
        instances.insert(sandbox.instance_name()?);
    }
    for name in host.backends.list_instances()? {
        if !instances.contains(&name) {
            tracing::warn!(%name, "removing a sandbox that the store does not know");
            host.backends.destroy(&name).await?;
        }
    }
    let dir = host.state.sandboxes();
    for entry in std::fs::read_dir(&dir).context(format!("reading {}", dir.display()))? {
        let entry = entry.context("reading the sandboxes' directory")?;
        if !known.contains(&entry.file_name()) {
            SandboxDir(entry.path()).discard(&host.disks.trash)?;
        }
    }
    Ok(())
}
