//! The replicated state of a store cluster, as deterministic state machines: commands in, replies
//! and key/value writes out.
//!
//! There are two kinds of raft group. The single **meta** group holds cluster-wide records: sandbox
//! names, images, nodes, hosts and retention rules. Each **shard** holds the chunks whose names
//! hash to it and the sandboxes whose ids do.
//!
//! Layers, from top to bottom:
//! - [`apply`]: the entry point. It reads the state through [`KvRead`] and returns [`Write`]s,
//!   which the caller makes durable in one batch with the applied index;
//! - `handlers`: one function for each command;
//! - [`mending`], [`placement`], [`retention`], [`expiry`], [`supervisor`], [`ShardMap`]: pure
//!   decisions;
//! - [`rule_changes`], [`deadline`], [`agreed_time`], [`lone_clock`]: the time of a deletion;
//! - [`leases`], [`failover`], `pace`, [`loads`], `host_choice`: the hosts of sandboxes, for the
//!   supervisor;
//! - [`Command`], [`DomainScope`], [`Reply`], [`Refusal`]: the vocabulary;
//! - [`ClusterState`], [`Layout`], [`hosts`], `records`, [`keys`], `kv`: the stored rows.
//!
//! Invariants:
//! - Equal states and equal commands give equal replies and writes.
//! - A refused command writes nothing.
//! - Applying a command twice in a row changes nothing the second time. A late duplicate never
//!   undoes newer turns or metadata of a sandbox. It can bring back older labels, a checkpoint's
//!   keep mark, an assignment or a removed image. A late `AcquireSandbox` takes another epoch.
//! - The epoch of a sandbox only grows. A commit with any other than the current epoch is refused.
//! - Turns of a sandbox are committed without gaps. A recorded turn may expire, but never changes.
//! - A command of a host changes no sandbox, image or host of another domain.
//!
//! Chunk bodies are stored by the node; leadership and replication belong to `store/raft`.
//!
//! ```
//! use std::collections::BTreeMap;
//! use tidepool_store_state_machine::op::{Op, ReserveName};
//! use tidepool_store_state_machine::{Command, GroupKind, KvRead, ReadError, Reply, Write, apply};
//!
//! #[derive(Default)]
//! struct Memory(BTreeMap<Vec<u8>, Vec<u8>>);
//!
//! impl KvRead for Memory {
//!     fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
//!         Ok(self.0.get(key).cloned())
//!     }
//! }
//!
//! let reserve = |id: u8| {
//!     let id = vec![id; 16].into();
//!     let op = ReserveName { name: "box".into(), id, ..Default::default() };
//!     Command::new(0, Op::ReserveName(op))
//! };
//! let mut state = Memory::default();
//! let outcome = apply(GroupKind::Meta, &state, &reserve(1));
//! assert!(outcome.result.is_ok());
//! for write in outcome.writes {
//!     if let Write::Put { key, value } = write {
//!         state.0.insert(key, value);
//!     }
//! }
//! // Another sandbox cannot take the name.
//! let refused = apply(GroupKind::Meta, &state, &reserve(2)).result;
//! assert!(matches!(refused, Ok(Reply::TakenBy(_))));
//! ```

pub mod agreed_time;
mod apply;
mod balance;
pub mod bugs;
pub mod capacity;
mod cluster;
mod command;
pub mod deadline;
mod domain_scope;
pub mod expiry;
pub mod failover;
mod handlers;
mod host_choice;
pub mod hosts;
pub mod keys;
mod kv;
mod layout;
pub mod leases;
pub mod loads;
pub mod lone_clock;
pub mod mending;
mod pace;
pub mod placement;
mod records;
mod refusal;
mod reply;
pub mod rest;
pub mod retention;
pub mod rule_changes;
mod shard;
pub mod supervisor;

pub use apply::{GroupKind, Outcome, apply};
pub use cluster::{ClusterState, Death, NodeRecord, TokenRecord};
pub use command::{Command, op};
pub use domain_scope::{DomainScope, read_domain, write_domain};
pub use handlers::{certificates, events, gc};
pub use kv::{KvRead, ReadError, Write, prefix_end};
pub use layout::{ChunkShare, Layout, SplitPhase};
pub use records::{
    ChunkState, GcState, ImageState, ManifestRow, SandboxState, SessionState, ShardStats,
    Tombstone, decode_number, decode_sandbox_id,
};
pub use refusal::Refusal;
pub use reply::Reply;
pub use shard::{MAX_SHARDS, ShardMap};
