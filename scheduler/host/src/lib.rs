//! `tidepool-host`: the daemon of one host. It runs sandboxes, observes what each turn changes,
//! checkpoints what a recovery would miss, and restores.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | [`api`] | HTTP requests and answers |
//! | [`host`] | start, shutdown, finding sandboxes |
//! | [`cluster`] | the lease of this host, assigned sandboxes, requests for other hosts |
//! | [`sandbox`] | one sandbox here: creation, adoption, restore, fork, removal |
//! | `agent` | the model proxy of a sandbox: turns of agents, and the journal of answers |
//! | [`turn`] | a command and the end of its turn: observe, decide, capture, commit |
//! | [`store`] | chunks, images, turns and checkpoints in the store |
//! | [`state`] | the state directory, the domain key, and limits on disk, memory and processes |
//! | `engine` | the order of checkpoints of all sandboxes |
//! | `metrics`, [`progress`], [`error`], [`config`] | used by all |
//!
//! Invariants:
//! - The exit of a command is sent only after its turn is committed.
//! - The turns of a sandbox are taken one at a time.
//! - Whatever is unknown makes the next capture larger, never smaller.
//!
//! Ignore rules and formats are in `scheduler/core` and `proto`, trees in `scheduler/fs`, runc and
//! CRIU in `scheduler/runtime`.

mod agent;
pub mod api;
pub mod cluster;
pub mod config;
mod engine;
pub mod error;
pub mod host;
mod metrics;
pub mod progress;
pub mod sandbox;
pub mod state;
pub mod store;
pub mod turn;
