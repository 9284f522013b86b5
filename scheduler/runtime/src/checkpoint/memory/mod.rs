//! The private memory of a dump. CRIU leaves it out, and the host copies only the pages that have
//! changed since the last dump: see `docs/design/57-fast-dumps.md`. `dump` calls this.
//!
//! Layers: `sandbox` (all processes), `page_images`, `page_copy` and `trackers` (one process),
//! `sandbox_prints`, `comparison` and `layout` (pure), `kernel` (system calls) and `workers`.
//! `lazy` is the side of a restore.

mod comparison;
pub(crate) mod kernel;
mod layout;
pub(crate) mod lazy;
mod page_buffer;
mod page_copy;
mod page_images;
mod sandbox;
mod sandbox_prints;
mod trackers;
mod workers;

pub(crate) use kernel::try_write_tracking;
pub use layout::{PagePart, PageSource};
pub use page_buffer::PageBuffer;
pub(crate) use sandbox::TrackedMemory;
pub use sandbox::{DumpSerial, DumpedPages, Reuse};
pub(crate) use trackers::CALL_NOTE;
