//! One container of a sandbox, and all that its last turn saw of it. `start.rs` makes the members,
//! and the steps of a capture work on them.

pub(crate) mod dump;
pub(crate) mod held;
pub(crate) mod requests;
pub(crate) mod start;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::{Baseline, Observation, observe, observe_unless_ran};
use tidepool_inspector::{
    Activity, FileEffects, Mark, SandboxSlot, TaskInfo, TaskTable, TouchWatch,
};
use tidepool_proto::TreeId;
use tidepool_runtime::{HeldFile, SandboxName};
use tidepool_thread_safe::ThreadSafe;

use crate::backend::capturer::ProcessActivity;
use crate::container::host::ContainerHost;
use crate::container::memory::pages::SandboxPages;
use crate::error::{HostError, Result};

/// Dropping it ends the inspector's observation.
#[derive(ThreadSafe)]
pub(crate) struct ObservedMember {
    host: Arc<ContainerHost>,
    pub(crate) name: SandboxName,
    /// `None` if the sandbox is no group.
    pub(crate) service: Option<String>,
    pub(crate) init_pid: u32,
    pub(crate) image: TreeId,
    pub(crate) slot: SandboxSlot,
    /// Its memory-backed files right after a fresh start. While they are unchanged, they need no
    /// process image. None after a restore of processes, and for a service: the init of a service
    /// has the state of its program, so even a lone init needs a process image.
    pub(crate) pristine: Option<MemoryFiles>,
    /// The state besides files at the end of the last turn. Unknown parts count as changed.
    pub(crate) baseline: Baseline,
    /// The inspector's counters at the last turn.
    pub(crate) mark: Mark,
    /// The dump of the last checkpoint if turns may keep it, or why it cannot be watched.
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    pages: Arc<Mutex<SandboxPages>>,
    /// At the last dump, its deleted files and the queues of its sockets were small.
    held_little: AtomicBool,
}

/// A dump whose processes are watched for touches. `untouched.rs` works with it.
pub(crate) struct WatchedDump {
    pub(crate) at: Instant,
    pub(crate) watch: TouchWatch,
    /// The files that its processes held or watched.
    pub(crate) held: Vec<HeldFile>,
}

impl Drop for ObservedMember {
    fn drop(&mut self) {
        self.host.inspector.unregister(self.slot);
    }
}

impl ObservedMember {
    /// Reads what happened since the last turn. With `dumps_if_ran`, the observation is partial if
    /// a dump is certain.
    #[tracing::instrument(name = "observe", level = "debug", skip_all)]
    pub(crate) async fn observe(&self, dumps_if_ran: bool) -> Result<Observation> {
        let inspector = self.host.inspector.clone();
        let (slot, init_pid) = (self.slot, self.init_pid);
        let baseline = self.baseline.clone();
        let read = move || match dumps_if_ran {
            true => observe_unless_ran(&inspector, slot, init_pid, &baseline),
            false => observe(&inspector, slot, init_pid, &baseline),
        };
        (tasks::spawn_blocking(read).await?).map_err(HostError::caused_by)
    }

    /// Takes the inodes of the upper that it has dirtied since the last reading.
    pub(crate) async fn take_file_effects(&self) -> Result<FileEffects> {
        let inspector = self.host.inspector.clone();
        let slot = self.slot;
        let effects = tasks::spawn_blocking(move || inspector.take(slot)).await?;
        effects.map(|e| e.files).map_err(HostError::caused_by)
    }

    pub(crate) async fn read_activity_since(
        &self,
        mark: Mark,
        before: TaskTable,
    ) -> Result<Activity> {
        let inspector = self.host.inspector.clone();
        let slot = self.slot;
        let read = move || inspector.activity_since(slot, &mark, &before);
        (tasks::spawn_blocking(read).await?).map_err(HostError::caused_by)
    }

    /// Returns whether nothing ran and nothing was dirtied since an observation. Init does not
    /// count: it runs when the host speaks to it, and writes no files.
    pub(crate) async fn is_quiet_since(&self, seen: &Observation) -> Result<bool> {
        let activity = self.read_activity_since(seen.mark, seen.tasks.clone());
        let activity = activity.await?;
        let ran = activity.ran.iter().any(|r| r.task.tgid != self.init_pid);
        Ok(!ran && !activity.dirtied && !activity.process_events)
    }

    /// Returns whether the inspector has seen a change of a file since the last turn.
    pub(crate) async fn has_dirtied_files(&self) -> bool {
        let before = self.baseline.tasks.clone().unwrap_or_default();
        let activity = self.read_activity_since(self.mark, before).await;
        activity.map_or(true, |activity| activity.dirtied)
    }

    /// Looks whether processes ran since the last turn, besides init and the exempt pids inside.
    pub(crate) async fn read_process_activity(
        &self,
        is_exempt: &(dyn Fn(u32) -> bool + Sync),
    ) -> ProcessActivity {
        let inspector = self.host.inspector.clone();
        let slot = self.slot;
        let Ok(Ok(now)) = tasks::spawn_blocking(move || inspector.tasks(slot)).await else {
            return ProcessActivity::MayHaveRun;
        };
        let counts = |task: &TaskInfo| task.tgid != self.init_pid && !is_exempt(task.ns_tgid);
        match &self.baseline.tasks {
            Some(before) if !now.ran_since(before).iter().any(|r| counts(&r.task)) => {
                ProcessActivity::Rested
            }
            None if !now.tasks.iter().any(counts) => ProcessActivity::NoneLeft,
            _ => ProcessActivity::MayHaveRun,
        }
    }
}
