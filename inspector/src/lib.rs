//! Observes the effects of agent sandboxes: which files, processes and surroundings changed.
//!
//! At every turn boundary the scheduler asks which changes a restore of the last checkpoint would
//! miss. eBPF programs (`bpf/`, in C) record them; this crate compiles, loads and reads the
//! programs.
//!
//! ```text
//! summary                  an observation as the capture policy takes it
//! touch_watch              contacts of dumped processes with anything else
//! observation              one complete look at a sandbox at a turn boundary
//! inspector, thaw_watch    the public interface to the probes
//! disk_watch               the written ranges of a disk
//! registry                 the registered sandboxes and the readings of each
//! environment              mounts, network, namespaces, and the objects that processes hold
//! files                    mapped files, re-arming, memory-backed file systems
//! processes                tasks, whether they ran, `/proc`
//! ebpf                     programs, maps and logs
//! effects, error           plain data for all of them
//! ```
//!
//! Rules of the whole crate:
//! - **Doubt means more.** An overflow, a lost event, a skipped hook or an unsupported file system
//!   makes a reading report that every file may have changed, or that process events were lost.
//! - **No change falls between two readings.** See `docs/design/01-dirty-inodes.md`.
//! - **Filter first.** Programs drop tasks outside sandboxes early, except to detect host writes.
//!
//! The scheduler turns inodes into paths, decides what to capture, and freezes the sandbox.

mod disk_watch;
mod ebpf;
mod effects;
mod environment;
mod error;
mod files;
mod inspector;
pub mod observation;
mod processes;
mod registry;
pub mod summary;
mod thaw_watch;
mod touch_watch;

pub use disk_watch::DiskWatch;
pub use ebpf::kernel_watch::KernelWatch;
pub use ebpf::options::InspectorOptions;
pub use ebpf::probe_set::ProbeSet;
pub use ebpf::waits::{ThreadWait, WaitReader};
pub use effects::{
    DirtyInode, Effects, ExecEvent, ExitEvent, FileEffects, Mark, ProcessEvent, SandboxSlot, Target,
};
pub use environment::Environment;
pub use error::InspectorError;
pub use files::ext4::check_ext4;
pub use files::mappings::{SharedMapping, shared_writable_mappings};
pub use files::rearm;
pub use inspector::{Inspector, shared_writable_mappings_of};
pub use processes::proc_tasks::{pid_ns_inode, tasks_from_proc};
pub use processes::tasks::{RanBecause, TaskInfo, TaskRan, TaskTable};
pub use processes::thaw::{ThawBecause, ThawOutcome, ThawRan};
pub use registry::Activity;
pub use thaw_watch::ThawWatch;
pub use touch_watch::TouchWatch;

/// Memory-backed files, which live in the process image.
pub mod memory {
    pub use crate::files::memory::MemoryFiles;
}
