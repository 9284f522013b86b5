//! A simulated store cluster: the production raft core and state machine over an invented network,
//! clock and disk.
//!
//! One seed is one [`world::World`]. Its nodes run [`tidepool_store_raft::MultiRaft`] as a store
//! does. Its clients act as hosts and operators do. Its faults are those of networks, disks, clocks
//! and machines. A checker looks at every step. At the end all faults end, and all replicas must
//! become equal.
//!
//! Two rules hold everywhere:
//! - A seed decides everything: the same seed gives the same trace hash.
//! - The checker trusts no node. It knows only their writes and messages.
//!
//! Real disks and connections are tested in `store/node` and `cluster-tests`.
//!
//! Layers, from top to bottom; imports go down:
//! - `runner`: runs many seeds and sums up their outcomes
//! - `world`: connects the parts below by events
//! - `client`: simulated hosts, operators and garbage collectors
//! - `node`: the raft core with a stand-in for `store/node`
//! - `checker`: the rules for all replicas and replies
//! - `disk`, `network`, `faults`: the simulated hardware and its failures
//! - `messages`, `content`, `rng`: the vocabulary of all others

mod checker;
mod client;
mod content;
mod disk;
mod faults;
mod messages;
mod network;
mod node;
pub mod runner;
pub mod world;

pub use checker::Stats;
pub use runner::{Plan, Summary, run, run_seed};
use tidepool_store_testing::rng;
pub use world::{Config, Outcome};
