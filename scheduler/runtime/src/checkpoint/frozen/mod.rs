//! The reach of the host into a frozen sandbox: its descriptors, sockets, memory and threads.

pub(crate) mod memory_scan;
pub(crate) mod ptrace;
pub(crate) mod sandbox;
pub(crate) mod sockets;
pub(crate) mod tracee;
