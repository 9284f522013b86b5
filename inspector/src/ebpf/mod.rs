//! The eBPF programs from user space: loading, attaching, and reading their maps and logs.
//!
//! From top to bottom: [`log_reader`] keeps the log entries of each sandbox until its next reading,
//! [`loader`] loads a probe set, [`probes`] is a loaded one, and the other files are its maps,
//! records and helpers. The programs themselves are in `bpf/`.

mod bpf_syscall;
pub(crate) mod disk_writes;
pub(crate) mod host_writes;
mod kernel_types;
pub(crate) mod kernel_watch;
pub(crate) mod loader;
pub(crate) mod log_reader;
mod mapped_array;
pub(crate) mod members;
pub(crate) mod options;
mod pending;
pub(crate) mod probe_set;
pub(crate) mod probes;
mod programs;
#[cfg(test)]
mod readonly_syscalls;
pub(crate) mod records;
pub(crate) mod sandbox_table;
pub(crate) mod syscall_counts;
#[cfg(target_arch = "x86_64")]
mod touch_rules;
pub(crate) mod touches;
pub(crate) mod waits;
