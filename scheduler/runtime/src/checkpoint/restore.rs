//! Restores processes from their images with CRIU, for [`crate::Runtime::restore`].

use super::criu::{CriuTarget, explain_command, write_criu_config};
use super::mapped_images::MappedImages;
use super::ptrace::StoppedThreads;
use super::record_locks::{self, MissingLock, RecordLock};
use super::repair::{PendingRepairs, fail_restore};
use super::sockets::run_on_own_thread;
use super::{databases, link_remaps, names_aside, open_files};
use crate::container::runc::CriuRun;
use crate::error::{Result, SandboxError, blocking};
use crate::files::write_script;
use crate::mount_table::recreate_dir;

/// Creates the container of a sandbox from process images and returns the pid of its init.
pub(crate) async fn restore_processes(target: &CriuTarget) -> Result<i32> {
    let record = &target.record;
    let work = target.bundle.join("restore");
    recreate_dir(&work)?;
    let conflicts = link_remaps::find_conflicts(&record.layers.merged, &target.images)?;
    let locks = record_locks::load(&target.images)?;
    let new = target.clone();
    let compare = move || open_files::compare(&new.images, &new.record.layers.merged, &new.bundle);
    let open_databases = blocking(compare).await?;
    let prepared = target.clone();
    let (repairs, edited) = blocking(move || PendingRepairs::prepare(&prepared)).await?;
    let freezes_first = !locks.is_empty()
        || !conflicts.is_empty()
        || !open_databases.is_empty()
        || !repairs.is_empty();
    if !conflicts.is_empty() {
        names_aside::move_names_aside(&target.bundle, conflicts).await?;
    }
    link_remaps::restore(&record.layers.merged, &target.images)?;
    if freezes_first {
        freeze_before_resume(target)?;
    }
    let prepared = target.clone();
    // Unmounted when it is dropped.
    let mount = move || MappedImages::mount(&prepared.images, edited.edits(), &prepared.record);
    let images = blocking(mount).await?;
    let criu = CriuRun {
        images: images.path(),
        work: &work,
        time_limit: record.criu_timeout,
    };
    let restored = target.runc.restore(record, &target.bundle, criu).await;
    drop(images);
    let init_pid = match restored {
        Ok(pid) => pid,
        Err(e) => {
            let failure = explain_command(e, &work.join("restore.log"))?;
            return Err(SandboxError::Restore {
                reason: failure.reason,
                log: failure.log,
            });
        }
    };
    if freezes_first {
        names_aside::move_names_back(&target.bundle).await?;
        let (cgroups, cgroup) = (target.cgroups.clone(), record.cgroup.clone());
        blocking(move || {
            cgroups.set_frozen(&cgroup, true)?;
            databases::renumber(&open_databases, &cgroups.list_processes(&cgroup)?)
        })
        .await?;
        let target = target.clone();
        // A thread of its own: only the end of their tracer releases threads that were killed.
        let repair = move || Ok(repair_and_thaw(&target, &repairs, &locks));
        blocking(move || run_on_own_thread(repair).map_err(fail_restore)?).await?;
    }
    Ok(init_pid)
}

/// Makes CRIU leave the processes frozen. Before they run, files that were moved aside get their
/// names back, the repairs are made, and lost file locks are taken again.
fn freeze_before_resume(target: &CriuTarget) -> Result<()> {
    let script = target.bundle.join("at-restore.sh");
    let freeze = target.cgroups.build_freeze_script(&target.record.cgroup)?;
    write_script(
        &script,
        &format!("#!/bin/sh\n[ \"$CRTOOLS_SCRIPT_ACTION\" = pre-resume ] || exit 0\n{freeze}\n"),
    )?;
    let config = format!("action-script {}\n", script.display());
    write_criu_config(&target.bundle, &config).map(drop)
}

/// Thaws the processes. None runs before all are repaired and hold their file locks again.
fn repair_and_thaw(
    target: &CriuTarget,
    repairs: &PendingRepairs,
    saved: &[RecordLock],
) -> Result<()> {
    let cgroup = &target.record.cgroup;
    // The script of `freeze_before_resume` only requested the freeze. This waits for it.
    target.cgroups.set_frozen(cgroup, true)?;
    let pids = target.cgroups.list_processes(cgroup)?;
    let missing = record_locks::find_missing(saved, &pids)?;
    let thaw = || target.cgroups.set_frozen(cgroup, false);
    if missing.is_empty() && !repairs.needs_calls() {
        repairs.apply(target, &pids, None)?;
        return thaw();
    }
    // The threads run only when `stopped` is dropped, at the end of this function.
    let mut stopped = StoppedThreads::stop(&pids, thaw)?;
    let repaired = repairs
        .apply(target, &pids, Some(&mut stopped))
        .and_then(|()| take_locks(&stopped, &missing))
        .and_then(|()| repairs.end_main_threads(&pids, &mut stopped))
        .and_then(|()| require_locks(saved, &pids));
    if repaired.is_err() {
        stopped.kill_all();
    }
    repaired
}

fn take_locks(stopped: &StoppedThreads, missing: &[MissingLock]) -> Result<()> {
    let mut missing = missing.iter();
    missing.try_for_each(|lock| stopped.take_lock(lock.host_pid, &lock.lock))
}

fn require_locks(saved: &[RecordLock], pids: &[i32]) -> Result<()> {
    match record_locks::find_missing(saved, pids)?.first() {
        None => Ok(()),
        Some(lost) => Err(SandboxError::Restore {
            reason: format!(
                "process with host pid {} did not get its file lock back: {:?}",
                lost.host_pid, lost.lock
            ),
            log: String::new(),
        }),
    }
}
