//! Lets system calls go on that a freeze, a dump or a restore has interrupted: see
//! `docs/design/39-interrupted-calls.md`.
//!
//! From top to bottom: `sandbox`, `wake`, `thread` and `unreachable`, `process`, and the pure
//! `plan`, `stub` and `call`.

#[cfg(target_arch = "x86_64")]
mod call;
#[cfg(target_arch = "x86_64")]
mod plan;
#[cfg(target_arch = "x86_64")]
mod process;
#[cfg_attr(not(target_arch = "x86_64"), path = "other_processors.rs")]
mod sandbox;
mod saved;
mod shared;
#[cfg(target_arch = "x86_64")]
mod stub;
#[cfg(target_arch = "x86_64")]
mod thread;
#[cfg(target_arch = "x86_64")]
mod unreachable;
#[cfg(target_arch = "x86_64")]
mod wake;

pub(crate) use sandbox::continue_calls;
pub(crate) use sandbox::thaw_sandbox;
pub(crate) use saved::{SavedCall, StoppedCalls, load, note_next_wake, read_next_wake, save};
pub(crate) use shared::take_cut_calls;
pub use shared::use_wait_reader;
