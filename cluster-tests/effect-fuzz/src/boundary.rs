//! A turn boundary like that of the daemon. `run.rs` takes one after each turn.
//!
//! It waits until all processes are idle and observes the sandbox with [`observe`]. If files may
//! have changed, it re-arms shared mappings with [`rearm::mapped`] and captures the dirty inodes,
//! or all files if the inspector cannot list them. [`Reported`] collects the reported changes until
//! the next comparison with the real state, [`crate::truth`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tidepool_fs::capture::{self, CaptureOptions};
use tidepool_fs::{CapturedTree, DirtyInode, NullSink, TreeIndex};
use tidepool_inspector::observation::{Baseline, Changed, Observation, observe};
use tidepool_inspector::{
    FileEffects, Inspector, RanBecause, SandboxSlot, TaskTable, rearm, shared_writable_mappings,
};
use tidepool_inspector_testing::TestSandbox;
use tidepool_proto::DomainKey;

use crate::breaks::{Break, Broken};

/// A limit for hangs, far longer than a boundary takes.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The start of the inspector's messages on writes to the memory of a process.
const MEMORY_WRITE: &str = "memory of process ";

/// The changes reported since the last comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reported {
    /// A capture gave another tree than the one before. Dirty inodes alone do not count.
    pub(crate) files: bool,
    /// Memory files or IPC objects changed.
    pub(crate) memory: bool,
    /// Changes of mounts and of kernel state of processes.
    pub(crate) around: Vec<String>,
    /// The host's ids of processes that ran, started or ended, or whose memory was written to.
    pub(crate) processes: BTreeSet<u32>,
}

impl Reported {
    pub(crate) fn any(&self) -> bool {
        self.files || self.needs_dump()
    }

    /// Returns whether a change requires a new process dump.
    pub(crate) fn needs_dump(&self) -> bool {
        self.memory || !self.around.is_empty() || !self.processes.is_empty()
    }
}

/// Whether and how a boundary captured files.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BoundaryCapture {
    pub(crate) captured: bool,
    /// The capture walked all files.
    pub(crate) walked: bool,
}

/// A sandbox with the state of its last boundary.
pub(crate) struct Watched<'a> {
    pub(crate) inspector: &'a Inspector,
    pub(crate) slot: SandboxSlot,
    pub(crate) sandbox: TestSandbox,
    /// The deliberate error of the inspector, if any.
    pub(crate) defect: Option<Break>,
    pub(crate) broken: Broken,
    pub(crate) key: DomainKey,
    /// The index of the last capture. `None` before the first boundary.
    pub(crate) index: Option<TreeIndex>,
    pub(crate) baseline: Baseline,
    pub(crate) reported: Reported,
}

impl Watched<'_> {
    /// Takes a boundary.
    pub(crate) fn take_boundary(&mut self) -> Result<BoundaryCapture> {
        self.wait_until_idle()?;
        let init = self.sandbox.init();
        let observation = observe(self.inspector, self.slot, init, &self.baseline)?;
        self.report(&observation);
        let mut files = observation.files;
        self.baseline = Baseline {
            tasks: Some(observation.tasks),
            memory: Some(observation.memory),
            ipc: observation.ipc,
            around: Some(observation.around),
        };
        self.broken.drop_inodes(&mut files, &self.sandbox.upper());
        if self.index.is_some() && files.is_none() {
            return Ok(BoundaryCapture::default());
        }
        if self.defect != Some(Break::NoRearm) {
            self.rearm()?;
        }
        let before = self.index.take();
        let captured = self.capture(before.as_ref(), &files)?;
        let all = matches!(files, FileEffects::Everything { .. });
        let walked = all || captured.full_walk.is_some();
        if before.is_none_or(|b| b.tree() != captured.tree) {
            self.reported.files = true;
        }
        self.index = Some(captured.index);
        Ok(BoundaryCapture {
            captured: true,
            walked,
        })
    }

    fn report(&mut self, observation: &Observation) {
        let defect = self.defect;
        if defect != Some(Break::NoProcesses) {
            let init = self.sandbox.init();
            let ran = match &self.baseline.tasks {
                Some(before) => observation.tasks.ran_since(before),
                None => Vec::new(),
            };
            // Ignore processes that started and ended within the turn.
            let ran = ran
                .iter()
                .filter(|r| !(r.task.exited && r.because == RanBecause::New));
            let others = ran.filter(|r| r.task.tgid != init).map(|r| r.task.tgid);
            self.reported.processes.extend(others);
        }
        if observation.memory_changed != Changed::No && defect != Some(Break::NoTmpfs) {
            self.reported.memory = true;
        }
        // A broken inspector that ignores processes ignores their kernel state too.
        if !matches!(defect, Some(Break::NoSurroundings | Break::NoProcesses)) {
            let unknown = || vec!["there is no earlier state to compare with".to_owned()];
            let differs = observation.differs.clone().unwrap_or_else(unknown);
            let (pokes, differs): (Vec<String>, Vec<String>) = differs
                .into_iter()
                .partition(|d| d.starts_with(MEMORY_WRITE));
            self.reported.around.extend(differs);
            if defect != Some(Break::NoPokes) {
                let pids = pokes.iter().filter_map(|p| {
                    let pid = p.strip_prefix(MEMORY_WRITE)?.split(':').next()?;
                    pid.parse::<u32>().ok()
                });
                self.reported.processes.extend(pids);
            }
        }
    }

    /// Waits until all processes are idle, so that the boundary and the truth see the same state.
    ///
    /// A task that waits for a disk or a lock does not run, but continues by itself, even after a
    /// stop signal. The daemon's freezer waits for such tasks too.
    fn wait_until_idle(&self) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < HANG_TIMEOUT {
            let before = self.inspector.tasks(self.slot)?;
            let at_rest = !before.tasks.iter().any(|t| is_active(t.tgid, t.tid));
            if at_rest && self.is_idle_since(&before)? {
                return Ok(());
            }
            std::thread::yield_now();
        }
        bail!("the processes of the sandbox do not become idle")
    }

    /// Returns whether only the first process ran since the last boundary.
    pub(crate) fn is_idle(&self) -> Result<bool> {
        match &self.baseline.tasks {
            Some(tasks) => self.is_idle_since(tasks),
            None => Ok(false),
        }
    }

    fn is_idle_since(&self, before: &TaskTable) -> Result<bool> {
        let now = self.inspector.tasks(self.slot)?;
        let ran = now.ran_since(before);
        Ok(ran.iter().all(|r| r.task.tgid == self.sandbox.init()))
    }

    fn rearm(&self) -> Result<()> {
        let (upper, root) = (self.sandbox.upper(), self.sandbox.merged());
        let living = self
            .baseline
            .tasks
            .as_ref()
            .map(living_processes)
            .unwrap_or_default();
        if self.defect == Some(Break::RearmByName) {
            for pid in living {
                let mapped = shared_writable_mappings(pid)?;
                let names = mapped
                    .iter()
                    .filter_map(|m| m.path.strip_prefix(&root).ok());
                rearm::paths(&upper, names)?;
            }
            return Ok(());
        }
        // Unlike in the daemon, the first process may have mappings too.
        let failed = rearm::mapped(&upper, &root, living)?;
        ensure!(failed.is_empty(), "cannot re-arm mappings: {failed:?}");
        Ok(())
    }

    fn capture(&self, before: Option<&TreeIndex>, files: &FileEffects) -> Result<CapturedTree> {
        let (upper, options) = (self.sandbox.upper(), CaptureOptions::default());
        let sink = &mut NullSink;
        Ok(match (before, files) {
            (Some(before), FileEffects::Inodes(dirty)) => {
                let dirty: Vec<DirtyInode> = dirty
                    .iter()
                    .map(|d| DirtyInode {
                        ino: d.ino,
                        dev: d.dev,
                        generation: d.generation,
                    })
                    .collect();
                capture::capture_dirty(&upper, &self.key, options, before, &dirty, sink)?
            }
            (before, _) => capture::capture_tree(&upper, &self.key, options, before, sink)?,
        })
    }
}

/// Returns whether a task is running or in an uninterruptible wait.
fn is_active(pid: u32, tid: u32) -> bool {
    let stat = std::fs::read(format!("/proc/{pid}/task/{tid}/stat")).unwrap_or_default();
    let end = stat.iter().rposition(|b| *b == b')');
    let state = end.and_then(|end| stat.get(end + 2));
    matches!(state, Some(b'D' | b'R'))
}

fn living_processes(tasks: &TaskTable) -> BTreeSet<u32> {
    let living = tasks.tasks.iter().filter(|t| !t.exited);
    living.map(|t| t.tgid).collect()
}
