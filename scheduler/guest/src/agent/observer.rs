//! Observes the sandbox with the inspector, and reads its changed files.
//!
//! The host stores a machine before it commits the turn. So the guest never learns of a commit: each
//! request names the observation and the files that it may build on.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use tidepool_fs::capture::{KnownChanges, capture_changes};
use tidepool_fs::guest_tree::offer_changed_nodes;
use tidepool_fs::{CaptureOptions, ChunkSink, DirtyInode, TreeIndex};
use tidepool_guest::messages::{Activity, Report, SentFiles, Serial};
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::{Baseline, observe};
use tidepool_inspector::rearm::Moment;
use tidepool_inspector::summary::{merge_file_effects, summarize};
use tidepool_inspector::{
    FileEffects, Inspector, InspectorOptions, KernelWatch, ProbeSet, SandboxSlot, Target, TaskInfo,
    pid_ns_inode,
};
use tidepool_proto::DomainKey;
use tidepool_scheduler_core::capture_policy::FileChanges;

use crate::sandbox::list_beside_tree;
use crate::system::{DISK_DEVICE, UPPER, read_cpu_us};

pub(crate) struct Probes {
    inspector: Inspector,
    kernel: Mutex<KernelWatch>,
}

impl Probes {
    pub(crate) fn load() -> Result<Self> {
        let inspector = Inspector::load(&InspectorOptions {
            probe_set: Some(ProbeSet::Ext4),
            max_sandboxes: 2,
            max_dirty_inodes: 1 << 16,
            event_bytes: 1 << 20,
            max_watched_tasks: 1,
            ..InspectorOptions::default()
        })?;
        // A namespace that never exists keeps the probes attached, so the template pays for that.
        inspector.register(&Target {
            pid_ns_inode: 1,
            upper_dir: "/empty".into(),
        })?;
        let kernel =
            KernelWatch::load(fs::metadata(DISK_DEVICE)?.rdev()).map_err(|e| anyhow!(e))?;
        // SAFETY: no pointers. The kernel's types would otherwise stay in every checkpoint.
        unsafe { libc::malloc_trim(0) };
        Ok(Self {
            inspector,
            kernel: kernel.into(),
        })
    }

    fn take_kernel_changes(&self) -> Result<Vec<&'static str>> {
        self.kernel.lock().take_changes().map_err(|e| anyhow!(e))
    }
}

/// The files as they were read once.
struct Version {
    serial: Serial,
    index: TreeIndex,
    dirtied_since: FileEffects,
}

pub(crate) struct Observer {
    probes: Arc<Probes>,
    slot: SandboxSlot,
    init: u32,
    pristine: Option<MemoryFiles>,
    last: Option<(Serial, Baseline)>,
    /// The base of the last reading, and that reading.
    versions: Vec<Version>,
    has_kernel_state: bool,
}

impl Observer {
    /// Call it before `init` begins. `base` has the files of a computed disk.
    pub(crate) fn new(
        probes: Arc<Probes>,
        init: u32,
        base: Option<(Serial, TreeIndex)>,
    ) -> Result<Self> {
        let target = Target {
            pid_ns_inode: pid_ns_inode(init)?,
            upper_dir: UPPER.into(),
        };
        let slot = probes.inspector.register(&target)?;
        probes.inspector.take(slot)?;
        let mut this = Self {
            probes,
            slot,
            init,
            pristine: None,
            last: None,
            versions: Vec::new(),
            has_kernel_state: false,
        };
        if let Some((serial, index)) = base {
            this.add_version(serial, index.for_device(fs::metadata(UPPER)?.dev()));
        }
        Ok(this)
    }

    /// Notes the state that each fresh start brings back by itself.
    pub(crate) fn note_start(&mut self) -> Result<()> {
        self.pristine = Some(MemoryFiles::read(self.init));
        self.probes.take_kernel_changes().map(drop)
    }

    fn add_version(&mut self, serial: Serial, index: TreeIndex) {
        let dirtied_since = FileEffects::Inodes(Vec::new());
        self.versions.push(Version {
            serial,
            index,
            dirtied_since,
        });
    }

    /// `None` stands for a failed reading.
    fn note_dirty(&mut self, files: Option<&FileEffects>) {
        let Some(files) = files else {
            return self.versions.clear();
        };
        for version in &mut self.versions {
            version.dirtied_since = merge_file_effects(&version.dirtied_since, files.clone());
        }
    }

    pub(crate) fn observe(&mut self, serial: Serial, known: Option<Serial>) -> Result<Report> {
        let last = self.last.take().filter(|(last, _)| Some(*last) == known);
        let (is_known, baseline) = (
            last.is_some(),
            last.map(|(_, baseline)| baseline).unwrap_or_default(),
        );
        let seen = observe(&self.probes.inspector, self.slot, self.init, &baseline);
        self.note_dirty(seen.as_ref().ok().map(|seen| &seen.files));
        let (seen, of_kernel, beside_tree) = (
            seen?,
            self.probes.take_kernel_changes()?,
            list_beside_tree(),
        );
        self.has_kernel_state |= !of_kernel.is_empty() || !beside_tree.is_empty();

        let mut effects = summarize(&seen, self.pristine.as_ref());
        effects.forced = of_kernel.first().map(|change| (*change).to_owned());
        effects.processes.alive = effects
            .processes
            .alive
            .max(Some(self.has_kernel_state.into()));
        if !is_known {
            effects.files = FileChanges::Unknown("the last look at the files is not known".into());
        }
        let of_kernel = of_kernel.into_iter().map(String::from);
        let mut report = Report {
            effects,
            alive: seen.processes.alive.try_into()?,
            has_kernel_state: self.has_kernel_state,
            beside_tree,
            happened: of_kernel
                .chain(seen.happened)
                .chain(seen.differs.unwrap_or_default())
                .collect(),
            connections: seen.around.outside.iter().cloned().collect(),
            oom_kills: 0,
        };
        report.tame_lines();
        let baseline = Baseline {
            tasks: Some(seen.tasks),
            memory: Some(seen.memory),
            ipc: seen.ipc,
            around: Some(seen.around),
        };
        self.last = Some((serial, baseline));
        Ok(report)
    }

    /// The disk has to be frozen.
    pub(crate) fn send_files(
        &mut self,
        serial: Serial,
        base: Option<Serial>,
        host: &mut dyn ChunkSink,
    ) -> Result<SentFiles> {
        let (taken, tick) = (self.probes.inspector.take(self.slot), Moment::now());
        self.note_dirty(taken.as_ref().ok().map(|effects| &effects.files));
        self.versions.retain(|version| Some(version.serial) == base);
        let base = self.versions.first();
        let dirty = match base.map(|base| &base.dirtied_since) {
            Some(FileEffects::Inodes(dirty)) => {
                Some(Vec::from_iter(dirty.iter().map(|d| DirtyInode {
                    ino: d.ino,
                    dev: d.dev,
                    generation: d.generation,
                })))
            }
            _ => None,
        };
        let (key, previous) = (DomainKey::new([0; 32]), base.map(|base| &base.index));
        let known = KnownChanges {
            previous,
            dirty: dirty.as_deref(),
            large_files: None,
        };
        let captured = capture_changes(UPPER.as_ref(), &key, CaptureOptions::SANDBOX, known, host)?;
        let has_touched_dir = offer_changed_nodes(&key, &captured.index, previous, host)?;
        self.add_version(serial, captured.index);
        tick.outlast();
        Ok(SentFiles {
            root: captured.tree,
            has_touched_dir,
        })
    }

    pub(crate) fn read_activity(&self, known: Option<Serial>) -> Result<Activity> {
        let now = self.probes.inspector.tasks(self.slot)?;
        let list_pids = |tasks: Vec<TaskInfo>| {
            let others = tasks.into_iter().filter(|task| task.tgid != self.init);
            Vec::from_iter(BTreeSet::from_iter(others.map(|task| task.ns_tgid)))
        };
        let last = self.last.as_ref().filter(|(last, _)| Some(*last) == known);
        let ran = last.and_then(|(_, baseline)| Some(now.ran_since(baseline.tasks.as_ref()?)));
        Ok(Activity {
            ran: ran.map(|ran| list_pids(ran.into_iter().map(|ran| ran.task).collect())),
            alive: list_pids(now.tasks),
            cpu_us: Some(read_cpu_us()?),
        })
    }
}
