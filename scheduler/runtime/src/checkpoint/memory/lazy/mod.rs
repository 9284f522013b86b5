//! Restores that leave large anonymous memory to a page server: `docs/design/58-lazy-memory.md`.
//!
//! The daemon plans which pages CRIU does not get, `restore` hands the processes over to the
//! server, and `dump` asks the server which pages they still lack. Without a server, `eager`
//! writes the planned pages before the processes run.

mod client;
mod eager;
mod handover;
mod plan;
mod trial;

pub use client::PageServerState;
pub(crate) use client::{ServedMemory, wait_for_held_processes};
pub(crate) use client::{fill_after, read_state};
pub use eager::{EagerRestore, OpenPack};
pub(crate) use handover::Handovers;
pub use handover::LazyRestore;
pub use plan::{Delivery, LazyPlan, StoredImages};
pub(crate) use trial::try_kernel;

/// The memory that the images of a restore lack, by the way in which the processes get it.
pub enum LargeMemory {
    Lazy(LazyRestore),
    Eager(EagerRestore),
}
