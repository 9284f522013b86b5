//! The programs that run inside sandboxes: raids in the hostile ones, a resident process in their
//! neighbour.
//!
//! - [`raid`] starts attacks in many processes, and starts them again when they crash
//! - [`calls`] makes random system calls, with [`arguments`] that are often invalid
//! - [`memory`], [`processes`], [`descriptors`], [`files`]: attacks on limits
//! - [`resident`]: a process whose memory is checked

mod arguments;
mod calls;
mod descriptors;
mod files;
mod memory;
mod processes;
pub(crate) mod raid;
mod raider;
pub(crate) mod resident;

use std::io;

/// Returns the error of the last system call.
fn last_error() -> io::Error {
    io::Error::last_os_error()
}
