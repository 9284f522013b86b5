//! The files of a sandbox that the probes cannot watch alone: mapped files, and memory-backed ones.
//! Also checks that an upper is on ext4.

pub(crate) mod ext4;
pub(crate) mod mappings;
pub(crate) mod memory;
pub mod rearm;
