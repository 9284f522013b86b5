//! Restores processes from their images with CRIU, for [`crate::Containers::restore`].

use tidepool_basics::tasks;

use super::criu::direct_restore::DirectRestore;
use super::criu::target::{CriuTarget, explain_command};
use super::criu::tmpfs_lists;
use super::frozen::ptrace::StoppedThreads;
use super::frozen::sockets::run_on_own_thread;
use super::images::mapped::MappedImages;
use super::memory::lazy::{EagerRestore, Handovers, LargeMemory};
use super::repairs::apply::{PendingRepairs, fail_restore};
use super::repairs::files::open_files::OpenFile;
use super::repairs::files::record_locks::{self, MissingLock, RecordLock};
use super::repairs::files::{databases, link_remaps, names_aside, open_files};
use super::repairs::processes::calls::{self, SavedCall};
use crate::error::{Result, SandboxError, blocking};
use crate::mount_table::recreate_dir;
use std::io;

/// The host's work on restored processes before they run.
struct Completion {
    repairs: PendingRepairs,
    locks: Vec<RecordLock>,
    calls: Vec<SavedCall>,
    databases: Vec<OpenFile>,
    handovers: Option<Handovers>,
}

/// Creates the container of a sandbox from process images and returns the pid of its init. Its
/// processes are frozen, and have not run.
///
/// Its cgroups must exist.
#[tracing::instrument(name = "processes", level = "debug", skip_all)]
pub(crate) async fn restore_processes(
    target: &CriuTarget,
    direct: DirectRestore,
    memory: Option<LargeMemory>,
) -> Result<i32> {
    let record = &target.record;
    let (lazy, eager) = match memory {
        Some(LargeMemory::Lazy(lazy)) => (Some(lazy), None),
        Some(LargeMemory::Eager(eager)) => (None, Some(eager)),
        None => (None, None),
    };
    let conflicts = link_remaps::find_conflicts(&record.layers.merged, &target.images)?;
    let (own, takes_lists) = (target.clone(), direct.takes_lists);
    let (completion, edited) = blocking(move || {
        let handovers = lazy.map(|lazy| Handovers::begin(&own, lazy)).transpose();
        let databases = open_files::compare(&own.images, &own.record.layers.merged, &own.bundle)?;
        let (repairs, mut edited) = PendingRepairs::prepare(&own)?;
        if takes_lists {
            tmpfs_lists::edit_images(&own.images, &mut edited).map_err(fail_restore)?;
        }
        let completion = Completion {
            repairs,
            locks: record_locks::load(&own.images)?,
            calls: calls::load(&own.images)?,
            databases,
            handovers: handovers.map_err(fail_handover)?,
        };
        Ok((completion, edited))
    })
    .await?;
    if !conflicts.is_empty() {
        names_aside::move_names_aside(&target.bundle, conflicts).await?;
    }
    link_remaps::restore(&record.layers.merged, &target.images)?;
    let own = target.clone();
    // Unmounted when it is dropped.
    let mount = move || MappedImages::mount(&own.images, edited.edits(), &own.record);
    let images = blocking(mount).await?;
    let init_pid = run_criu(target, direct, &images, eager).await?;
    names_aside::move_names_back(&target.bundle).await?;
    let target = target.clone();
    // A thread of its own: only the end of their tracer releases threads that were killed.
    let complete = move || Ok(completion.run(&target, init_pid));
    let (completed, _) = tokio::join!(
        blocking(move || run_on_own_thread(complete).map_err(fail_restore)?),
        tasks::spawn_blocking(move || drop(images)),
    );
    completed.map(|()| init_pid)
}

#[tracing::instrument(name = "criu", level = "debug", skip_all)]
async fn run_criu(
    target: &CriuTarget,
    direct: DirectRestore,
    images: &MappedImages,
    eager: Option<EagerRestore>,
) -> Result<i32> {
    let work = target.bundle.join("restore");
    recreate_dir(&work)?;
    let (target, images, own_work) = (target.clone(), images.path().to_owned(), work.clone());
    let restored = blocking(move || {
        let write_pages = || eager.map_or(Ok(()), |eager| write_memory(&target, &eager));
        direct.run(&target, &images, &own_work, write_pages)
    });
    let restored = restored.await;
    restored.or_else(|e| {
        let failure = explain_command(e, &work.join("restore.log"))?;
        Err(SandboxError::Restore {
            reason: failure.reason,
            log: failure.log,
        })
    })
}

fn write_memory(target: &CriuTarget, eager: &EagerRestore) -> Result<()> {
    let pids = target.cgroups.list_processes(&target.record.cgroup)?;
    let explain = |e| io::Error::other(format!("cannot write their memory: {e}"));
    (eager.write_pages(target, &pids)).map_err(|e| fail_restore(explain(e)))
}

fn fail_handover(error: io::Error) -> SandboxError {
    let text = format!("cannot hand their memory to a page server: {error}");
    fail_restore(io::Error::other(text))
}

impl Completion {
    /// Gives the frozen processes a source for their memory, their repairs, locks and calls.
    #[tracing::instrument(name = "complete", level = "debug", skip_all)]
    fn run(mut self, target: &CriuTarget, init_pid: i32) -> Result<()> {
        let (cgroup, repairs) = (&target.record.cgroup, &self.repairs);
        // The freeze was only requested so far. This waits for it.
        target.cgroups.set_frozen(cgroup, true)?;
        let pids = target.cgroups.list_processes(cgroup)?;
        if let Some(handovers) = &mut self.handovers {
            // The search for databases sees only the pages that a process has.
            let is_searched = |pid| self.databases.iter().any(|file| file.pid == pid);
            let completed = handovers.complete_processes(&pids, is_searched);
            completed.map_err(fail_handover)?;
        }
        databases::renumber(&self.databases, &pids, &target.record.layers.merged)?;
        let missing = record_locks::find_missing(&self.locks, &pids)?;
        let thaw = || target.cgroups.set_frozen(cgroup, false);
        let is_whole = missing.is_empty() && self.calls.is_empty();
        if is_whole && !repairs.needs_calls() && self.handovers.is_none() {
            return repairs.apply(target, &pids, None);
        }
        let mut stopped = StoppedThreads::stop_incomplete(&pids, thaw)?;
        if let Some(handovers) = self.handovers {
            let finished = handovers.finish(target, init_pid, &pids, &stopped);
            finished.map_err(fail_handover)?;
        }
        repairs.apply(target, &pids, Some(&mut stopped))?;
        take_locks(&stopped, &missing)?;
        calls::continue_calls(cgroup, &stopped, &pids, Some(&self.calls));
        repairs.end_main_threads(&pids, &mut stopped)?;
        require_locks(&self.locks, &pids)?;
        target.cgroups.set_frozen(cgroup, true)?;
        stopped.release();
        Ok(())
    }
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
