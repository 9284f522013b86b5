//! The inspector: one for each host process, shared by all its sandboxes. The host daemon loads it.
//! Its methods lock the registry, which does the work.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use crate::disk_watch::{self, DiskWatch};
use crate::ebpf::loader::Loader;
use crate::ebpf::options::InspectorOptions;
use crate::ebpf::probe_set::ProbeSet;
use crate::ebpf::touches::TouchProbes;
use crate::ebpf::waits::WaitReader;
use crate::effects::{Effects, Mark, SandboxSlot, Target};
use crate::error::InspectorError;
use crate::files::mappings::{SharedMapping, shared_writable_mappings};
use crate::processes::tasks::TaskTable;
use crate::registry::{Activity, Registry, lock, read_tasks};
use crate::thaw_watch::ThawWatch;

/// Observes the registered sandboxes of a host.
///
/// Dropping it detaches the eBPF programs, as soon as all its watches are dropped too.
pub struct Inspector {
    registry: Arc<Mutex<Registry>>,
    fallbacks: Vec<String>,
    /// Loaded at their first use. The error says why this host cannot have them.
    touch_probes: OnceLock<Result<Arc<Mutex<TouchProbes>>, String>>,
}

impl fmt::Debug for Inspector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inspector")
            .field("registered", &self.lock().count_sandboxes())
            .finish_non_exhaustive()
    }
}

impl Inspector {
    /// Loads the probe set of `options`, or the first one that works on this host. Takes about 100
    /// ms.
    ///
    /// # Errors
    /// [`InspectorError::Unsupported`] if the chosen probe set cannot be used. Without a choice
    /// this never happens, since [`ProbeSet::Walk`] needs nothing.
    pub fn load(options: &InspectorOptions) -> Result<Self, InspectorError> {
        let mut loader = Loader::new(options);
        let mut fallbacks = Vec::new();
        for set in ProbeSet::ALL {
            if options.probe_set.is_some_and(|wanted| wanted != set) {
                continue;
            }
            let probes = match set {
                ProbeSet::Walk => None,
                _ => match loader.load_probe_set(set) {
                    Ok(probes) => Some(probes),
                    Err(e) if options.probe_set.is_some() => return Err(e),
                    Err(e) => {
                        let reason = e.describe_briefly();
                        tracing::debug!(
                            %set, error = %reason,
                            "cannot use probe set, trying the next one"
                        );
                        fallbacks.push(format!("the {set} probe set cannot be used: {reason}"));
                        continue;
                    }
                },
            };
            let registry = Registry::new(set, probes, options)?;
            return Ok(Self {
                registry: Arc::new(Mutex::new(registry)),
                fallbacks,
                touch_probes: OnceLock::new(),
            });
        }
        Err(InspectorError::Object("any probe set".into()))
    }

    /// The name of the probe set in use.
    #[must_use]
    pub fn probe_set(&self) -> &'static str {
        self.probes().name()
    }

    /// The probe set in use.
    #[must_use]
    pub fn probes(&self) -> ProbeSet {
        self.lock().probe_set()
    }

    /// Why better probe sets are not in use, one line each.
    #[must_use]
    pub fn fallbacks(&self) -> Vec<String> {
        self.fallbacks.clone()
    }

    /// Begins to watch a sandbox.
    ///
    /// Call this after its pid namespace exists and before its first program runs, between `runc
    /// create` and `runc start`. Later is fine too: the first reading always reports
    /// [`FileEffects::Everything`](crate::FileEffects::Everything).
    ///
    /// If the namespace is registered already, its old slot becomes unknown: the kernel reuses the
    /// inodes of ended namespaces.
    ///
    /// # Errors
    /// The upper directory cannot be read, the namespace is this process's own, or the limit of
    /// sandboxes is reached.
    pub fn register(&self, target: &Target) -> Result<SandboxSlot, InspectorError> {
        self.lock().register(target)
    }

    /// Stops watching a sandbox. Unknown slots are ignored.
    pub fn unregister(&self, slot: SandboxSlot) {
        self.lock().unregister(slot.0);
    }

    /// Takes the effects of a sandbox since the last take.
    ///
    /// # Errors
    /// [`InspectorError::UnknownSlot`], or a failed call into the kernel. After a failed call,
    /// treat every file and process as changed.
    pub fn take(&self, slot: SandboxSlot) -> Result<Effects, InspectorError> {
        self.lock().take(slot)
    }

    /// Drains the kernel's bounded logs into this process, for all sandboxes.
    ///
    /// Readings are correct without it. Called from time to time, it keeps a busy turn from
    /// overflowing the logs, which would make its reading report every file as changed.
    pub fn drain_logs(&self) {
        self.lock().drain_logs();
    }

    /// Reads all tasks of a sandbox with their scheduler counters. Takes no effects.
    ///
    /// # Errors
    /// [`InspectorError::UnknownSlot`], or a failed call into the kernel.
    pub fn tasks(&self, slot: SandboxSlot) -> Result<TaskTable, InspectorError> {
        read_tasks(&self.registry, slot)
    }

    /// Reads the counters of a sandbox, without a system call. Takes no effects.
    #[must_use]
    pub fn read_mark(&self, slot: SandboxSlot) -> Mark {
        self.lock().read_mark(slot)
    }

    /// Names the first process of a sandbox. Then not even the first call of [`Self::tasks`] has to
    /// visit all tasks of the host.
    pub fn note_init(&self, slot: SandboxSlot, init: u32) {
        self.lock().note_init(slot, init);
    }

    /// Whether System V objects exist in the sandbox whose first process is `init`.
    pub(crate) fn has_ipc_objects(
        &self,
        slot: SandboxSlot,
        init: u32,
    ) -> Result<bool, InspectorError> {
        self.lock().has_ipc_objects(slot, init)
    }

    /// Reads which of these processes had their memory written by others while they slept.
    ///
    /// Each process is given by its id on the host and its id in the sandbox. Returns objects for
    /// an [`Environment`](crate::Environment), which differ from the previous ones after a write.
    pub(crate) fn read_memory_writes(
        &self,
        slot: SandboxSlot,
        init: u32,
        processes: impl IntoIterator<Item = (u32, u32)>,
    ) -> Result<Vec<(String, String)>, InspectorError> {
        let registry = &mut *self.lock();
        let writes = registry.read_memory_writes(slot, init)?;
        Ok(writes.to_objects(processes).collect())
    }

    /// How often a sandbox's tasks were read without visiting all of the host. Only for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn quick_readings(&self) -> u64 {
        self.lock().fast_task_readings()
    }

    /// Reads what a sandbox did since an earlier reading. Takes no effects.
    ///
    /// This allows a capture without a freeze: read `tasks`, then `take`, then capture, then call
    /// this with both results. If the activity [is quiet](Activity::is_quiet), no task ran in
    /// between, and the capture is one consistent state. `mark` has to be that of the last take of
    /// this slot.
    ///
    /// # Errors
    /// [`InspectorError::UnknownSlot`], or a failed call into the kernel.
    pub fn activity_since(
        &self,
        slot: SandboxSlot,
        mark: &Mark,
        tasks: &TaskTable,
    ) -> Result<Activity, InspectorError> {
        let now = self.tasks(slot)?;
        self.lock().activity_since(slot, mark, tasks, now)
    }

    /// Begins to watch the threads of a frozen sandbox, to learn whether anything runs after its
    /// thaw.
    ///
    /// Call it after the dump, then thaw the sandbox and [poll](ThawWatch::poll). The answer says
    /// whether the dump is still as good as a new one. [`Self::tasks`] cannot tell, since a dump
    /// and a thaw move its counters. A second watch of the same sandbox ends the first.
    ///
    /// # Errors
    /// [`InspectorError::UnknownSlot`], a failed call into the kernel, or
    /// [`InspectorError::NotInSet`] with the `walk` probe set.
    pub fn watch_thaw(&self, slot: SandboxSlot) -> Result<ThawWatch, InspectorError> {
        ThawWatch::begin(&self.registry, slot)
    }

    /// Loads the probes of [`TouchWatch`](crate::TouchWatch), so that the first watch begins fast.
    pub fn prepare_touch_watches(&self) {
        // Each watch reports a failure.
        let _ = self.load_touch_probes();
    }

    pub(crate) fn load_touch_probes(&self) -> Result<Arc<Mutex<TouchProbes>>, String> {
        let load = || {
            let allowed = self.lock().require_probes("see touches").map(drop);
            let probes = allowed.and_then(|()| TouchProbes::load()).map_err(|e| {
                let error = e.describe_briefly();
                tracing::warn!(error, "cannot watch servers, untouched ones are dumped too");
                error
            });
            probes.map(|probes| Arc::new(Mutex::new(probes)))
        };
        self.touch_probes.get_or_init(load).clone()
    }

    /// Checks that [`Self::watch_disk`] can work on this host.
    ///
    /// # Errors
    /// The reason why it cannot, in one line.
    pub fn check_disk_watch(&self) -> Result<(), String> {
        match self.lock().require_probes(disk_watch::PURPOSE) {
            Ok(probes) => probes.disks.obstacle.clone().map_or(Ok(()), Err),
            Err(e) => Err(e.describe_briefly()),
        }
    }

    /// Begins to note the writes to a loop device, whose number is as in `stat`. A second watch of
    /// the same device ends the first.
    ///
    /// # Errors
    /// It is another kind of device, the probe set is `walk`, or a call into the kernel failed.
    pub fn watch_disk(&self, dev: u64) -> Result<DiskWatch, InspectorError> {
        DiskWatch::begin(&self.registry, dev)
    }

    /// Begins or ends the watch for system calls that fail because an ext4 has no free block. The
    /// watch slows every system call of the machine a little.
    ///
    /// # Errors
    /// The probe set is `walk`, or a call into the kernel failed.
    pub fn watch_lack_of_space(&self, is_wanted: bool) -> Result<(), InspectorError> {
        let mut registry = self.lock();
        (registry.require_probes("see failed writes")?).watch_lack_of_space(is_wanted)
    }

    /// Returns whether that watch has seen a call of the sandbox fail since the last take.
    #[must_use]
    pub fn take_lack_of_space(&self, slot: SandboxSlot) -> bool {
        self.lock().take_lack_of_space(slot)
    }

    /// The reader of interrupted waits. [`ProbeSet::Walk`] has none.
    #[must_use]
    pub fn wait_reader(&self) -> Option<Arc<WaitReader>> {
        Some(self.lock().require_probes("read waits").ok()?.waits.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        lock(&self.registry)
    }
}

/// Lists the shared writable file mappings of all processes of a sandbox, each path once.
///
/// # Errors
/// [`InspectorError::UnknownSlot`], or a process that may not be inspected. Then any file may be
/// mapped.
pub fn shared_writable_mappings_of(
    inspector: &Inspector,
    slot: SandboxSlot,
) -> Result<Vec<SharedMapping>, InspectorError> {
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    for pid in inspector.tasks(slot)?.living() {
        let mappings = shared_writable_mappings(pid)
            .map_err(|e| InspectorError::kernel("cannot read the mappings of a process", e))?;
        let new = |m: &SharedMapping| seen.insert((m.path.clone(), m.deleted));
        all.extend(mappings.into_iter().filter(new));
    }
    Ok(all)
}
