//! The private memory of a dump. CRIU leaves it out, and the host reads only the pages that were
//! written since the last dump: see `docs/design/57-fast-dumps.md`. `dump` calls this.
//!
//! Layers: `sandbox` (all processes), `page_images` and `trackers` (one process), `layout` (pure),
//! `kernel` (system calls). `lazy` is the side of a restore.

pub(crate) mod kernel;
mod layout;
pub(crate) mod lazy;
mod page_images;
mod sandbox;
mod trackers;

pub(crate) use kernel::try_write_tracking;
pub use layout::{PagePart, PageSource};
pub use sandbox::{DumpSerial, DumpedPages, Reuse};
pub(crate) use sandbox::{ListedPages, StoredRun, TrackedMemory};
pub(crate) use trackers::CALL_NOTE;
