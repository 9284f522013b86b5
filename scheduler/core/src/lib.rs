//! The host's decisions and algorithms, without IO.
//!
//! Time is an argument, nothing is random, nothing is read or written. The daemon
//! (`scheduler/host`) and `scheduler/fs` execute; tests and simulations run the same code.
//!
//! - Decisions: [`capture_policy`] (what to capture after a turn), [`ignore`] (paths that are not
//!   worth a checkpoint), [`turn`] (the order of captures and answers in a sandbox), [`journal`]
//!   (which answers to replay), [`engine`] (the order of captures on a host), [`agents`],
//!   [`life_cycle`] (the phases of a sandbox on a host), [`quotas`] (those of teams), [`idleness`],
//!   [`expiry`] (times to live), [`groups`] (the layout of a group of containers),
//!   [`untouched`] (when servers keep their dump), [`undone`] (the turns that a rollback gave up),
//!   [`cgroup_mounts`] (the mounts that a host uses), [`start_health`] (whether its starts fail),
//!   [`awaited_calls`] (the calls to a model that an agent has to repeat),
//!   [`incident_book`] (the mask, and the result that reports each incident).
//! - Algorithms: [`diff`] (two trees), [`changes`] (two checkpoints with their images),
//!   [`patch_paths`] (the same, as git sees them), [`merge`] (three), [`pages`] (memory images) and
//!   [`rechunking`] (changed files) over [`chunking`].
//! - Parsers: [`mountinfo`].
//!
//! ```
//! use tidepool_scheduler_core::capture_policy::{
//!     FileChanges, PreviousCheckpoint, ProcessChanges, ProcessPlan, Tristate, TurnEffects, decide,
//! };
//!
//! // A command wrote two files, and no process was left behind.
//! let mut effects = TurnEffects {
//!     files: FileChanges::Inodes(2),
//!     processes: ProcessChanges { alive: Some(0), ..Default::default() },
//!     open_dirty: Tristate::No,
//!     tmpfs: Tristate::No,
//!     held: Tristate::No,
//!     previous: PreviousCheckpoint::FilesOnly,
//!     forced: None,
//! };
//! assert_eq!(decide(&effects).processes, ProcessPlan::Keep);
//!
//! // If the processes are unknown, they are dumped.
//! effects.processes.alive = None;
//! assert_eq!(decide(&effects).processes, ProcessPlan::Dump);
//! ```

pub mod agents;
pub mod awaited_calls;
pub mod background_work;
pub mod capture_policy;
pub mod cgroup_mounts;
pub mod changes;
pub mod chunking;
pub mod diff;
pub mod engine;
pub mod expiry;
pub mod groups;
pub mod idleness;
pub mod ignore;
pub mod incident_book;
pub mod journal;
pub mod life_cycle;
pub mod lost_time;
pub mod merge;
pub mod mountinfo;
mod overlay;
pub mod pages;
pub mod patch_paths;
pub mod quotas;
pub mod rechunking;
pub mod slicing;
pub mod start_health;
pub mod turn;
pub mod undone;
pub mod untouched;
