//! The limit of open files in a sandbox, for `runc` and for dumps.
//!
//! A restoring CRIU keeps descriptors of its own above the highest one of each process. Programs
//! such as valgrind use the highest numbers that they may, so their limit lies below CRIU's.

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

/// The usual limit of container engines.
const MAX_OPEN_FILES: u64 = 1 << 20;
/// CRIU needs 32 numbers, below its limit rounded down to a multiple of 128.
const KEPT_FOR_CRIU: u64 = 256;

pub(crate) fn read_own_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

/// Returns the limit of a new sandbox.
pub(super) fn choose_limit() -> u64 {
    (read_own_limit().min(MAX_OPEN_FILES)).saturating_sub(KEPT_FOR_CRIU)
}

/// Returns whether this host can restore a descriptor. Sandboxes of earlier releases and from other
/// hosts may have higher limits.
pub(crate) fn can_restore(fd: i32) -> bool {
    let needed = u64::from(fd.unsigned_abs()) + KEPT_FOR_CRIU;
    needed < read_own_limit() || read_raised_limit().is_some_and(|limit| needed < limit)
}

/// Returns the limit to which CRIU raises its own, if it may.
fn read_raised_limit() -> Option<u64> {
    let may_raise = (capabilities(None).ok()?.effective).contains(CapabilitySet::SYS_RESOURCE);
    let highest = std::fs::read_to_string("/proc/sys/fs/nr_open").ok()?;
    highest.trim().parse().ok().filter(|_| may_raise)
}
