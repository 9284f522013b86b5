//! Choices and limits given when the inspector is loaded.

use super::probe_set::ProbeSet;
use super::sandbox_table::MAX_SANDBOXES;

/// Choices and limits given when the inspector is loaded.
#[derive(Clone, Debug)]
pub struct InspectorOptions {
    /// The probe set to use. None uses the first one that works on this host.
    pub probe_set: Option<ProbeSet>,
    /// About how many dirty inodes one reading lists before it reports
    /// [`FileEffects::Everything`](crate::FileEffects::Everything).
    ///
    /// Also the entries, repeats included, that one sandbox may log between two drains. A drain
    /// empties the kernel's logs, at a reading or by `Inspector::drain_logs`. The log has room for
    /// twice as many entries of 32 bytes, so that other sandboxes keep room.
    pub max_dirty_inodes: u32,
    /// Sandboxes registered at the same time, at most 4096.
    pub max_sandboxes: u32,
    /// Kernel memory for the process events of all sandboxes between two drains, rounded up to a
    /// power of two. One event takes 192 bytes.
    pub event_bytes: u32,
    /// Process events that may wait in this process for one sandbox's next reading.
    pub max_process_events: u32,
    /// Tasks under a [`ThawWatch`](crate::ThawWatch) at the same time, of all sandboxes together.
    /// Beyond this limit a thawed sandbox counts as having run. A task takes about 120 bytes.
    pub max_watched_tasks: u32,
    /// Uses the form of the programs that old kernels get. Only for tests.
    #[doc(hidden)]
    pub plainest_form: bool,
    /// Always finds the tasks of a sandbox among all tasks of the host. Only for tests.
    #[doc(hidden)]
    pub whole_readings: bool,
    /// Ignores changes that the host makes to uppers. Only for tests that show why they matter.
    #[doc(hidden)]
    pub ignore_outside: bool,
    /// File hooks that are not attached. Only for tests that show why each of them matters.
    #[doc(hidden)]
    pub leave_out: &'static [&'static str],
}

impl Default for InspectorOptions {
    fn default() -> Self {
        Self {
            probe_set: None,
            max_dirty_inodes: 262_144,
            max_sandboxes: MAX_SANDBOXES,
            event_bytes: 8 << 20,
            max_process_events: 131_072,
            max_watched_tasks: 65_536,
            plainest_form: false,
            whole_readings: false,
            ignore_outside: false,
            leave_out: &[],
        }
    }
}
