//! The page server: a process that gives the restored processes of one sandbox their memory when
//! they touch it. `checkpoint/lazy` starts it and talks to it.
//!
//! It needs nothing of the daemon but the files of the packs, so it outlives a daemon. Why a page
//! never reads as zeros by mistake: `docs/design/58-lazy-memory.md`.

mod address_space;
mod areas;
mod forks;
pub(crate) mod job;
mod ledger;
mod pack_needs;
pub(crate) mod packs;
pub(crate) mod process;
pub(crate) mod ranges;
mod server;
pub(crate) mod slots;

pub(crate) use crate::userfault::PAGE;
