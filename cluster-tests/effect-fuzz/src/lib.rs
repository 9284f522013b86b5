//! The effect fuzzer: runs random system calls in a sandbox and checks at turn boundaries whether
//! the inspector and the capture missed a change.
//!
//! - [`run`]: runs the turns of a seed and compares the reported changes with the truth
//! - [`script`]: chooses the operations of each turn from a seed
//! - `sandbox`, [`child`]: the sandbox seen from the host, and its inside
//! - `ops`: runs the operations inside the sandbox
//! - `boundary`: takes turn boundaries like the daemon
//! - [`truth`]: the complete state: files, memory files, IPC objects, mounts and process memory
//! - [`outside`]: changes to files of the upper by the host, in some seeds
//! - [`breaks`]: deliberate errors, each of which the fuzzer must catch
//! - [`recover`]: a second fuzzer, which kills and restores real sandboxes
//! - [`compare`]: a third one, which compares what a program sees with and without restores
//! - [`ranges`]: a fourth one, which changes parts of large files
//! - [`touches`]: a fifth one, which touches a ticking server whose dump turns may keep
//! - [`volumes`]: a sixth one, which takes names from files that several services mount or hold
//!
//! A change is missed if:
//!
//! - the capture of the dirty inodes gives another tree than a full capture,
//! - the truth changed, but the boundary reported nothing, or
//! - a process changed, but is not among the reported ones. If only its kernel state changed, any
//!   report that requires a dump is enough.
//!
//! A clean turn that was reported as changed is only counted. Some processes work through all turns
//! and are stopped at each boundary, as the freezer does it.
//!
//! Not covered by [`run`]: thaws and dumps (the inspector tests them), contents of IPC objects
//! (their existence counts as a change), and `process_vm_writev` into another process, which
//! nothing detects and sandboxes may not use.

mod boundary;
pub mod breaks;
pub mod child;
pub mod compare;
mod ops;
pub mod outside;
pub mod ranges;
pub mod recover;
pub mod run;
mod sandbox;
pub mod script;
pub mod touches;
pub mod truth;
pub mod volumes;
