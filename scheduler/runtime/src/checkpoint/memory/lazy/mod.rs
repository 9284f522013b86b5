//! Restores that leave large anonymous memory to a page server: `docs/design/58-lazy-memory.md`.
//!
//! The daemon plans which pages CRIU does not get, `restore` hands the processes over to the
//! server, and `dump` asks the server which pages they still lack.

mod client;
mod handover;
mod plan;
mod trial;

pub use client::PageServerState;
pub(crate) use client::{ServedMemory, wait_for_held_processes};
pub(crate) use client::{fill_after, read_state};
pub(crate) use handover::Handovers;
pub use handover::LazyRestore;
pub use plan::{LazyPlan, StoredImages};
pub(crate) use trial::try_kernel;
