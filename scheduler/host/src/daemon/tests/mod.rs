//! Tests of everything above the seam, in one process: the real API and a real store, with the back
//! end in memory and a paused clock. They need root for the state directory.

mod expiry;
mod keys;
mod memory_backend;
mod placement;
mod quotas;
mod refusals;
mod rig;
mod space;
