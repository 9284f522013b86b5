//! `tidepool-host`: the daemon of one host. It runs sandboxes, observes what each turn changes,
//! checkpoints what a recovery would miss, and restores.
//!
//! Layers, from top to bottom:
//!
//! | module | responsibility |
//! |---|---|
//! | [`run`] | the daemon's threads, listeners and signals |
//! | [`api`] | HTTP requests and answers |
//! | [`daemon`] | start, status, conditions and shutdown |
//! | [`container`] | the back end of containers: runc, CRIU, the inspector, process memory |
//! | `vm` | the back end of microVMs: QEMU, the guest's agent, saved machines |
//! | `kubernetes` | cordons and drains of this host's node |
//! | `notices` | the evacuation of a spot host whose cloud takes it away |
//! | `backup` | backups on request and on a schedule; the start of restored sandboxes |
//! | `builds` | image builds and their cache |
//! | `compose` | Compose projects as groups in the types of the API |
//! | `cluster` | work that spans hosts: the lease, arrivals, departures, forwarding |
//! | `operations` | create, exec, restore, fork, merge and remove; adoption after a restart |
//! | [`host`] | knows the sandboxes, finds their hosts, starts and ends their copies |
//! | [`membership`] | this host's id, lease and assignments; connections to other hosts |
//! | `agent` | turns of agents, at their requests to a model |
//! | `egress` | the proxy between a filtered sandbox and the outside |
//! | [`turn`] | the end of a turn: observe, decide, capture, commit, remember |
//! | [`sandbox`] | the state of one sandbox |
//! | [`context`] | the parts of the host that all sandboxes share |
//! | `events` | the event log of this host's domain, and its webhooks |
//! | `backend` | the seam: the interface of a back end and its instances |
//! | `volumes` | named volumes in the store |
//! | [`images`] | images, in the store and on this host |
//! | `teams` | teams and tokens; their grants, their rates of requests and their stored bytes |
//! | [`disks`] | the disks of sandboxes, and the free space that they share |
//! | [`store`] | chunks, turns and checkpoints in the store |
//! | [`state`] | the state directory, the lease, and limits on disk, memory and processes |
//! | `models` | the URLs and keys of model services, and the connections to them |
//! | `engine` | the order of checkpoints of all sandboxes |
//! | `fuse`, `key`, `metrics`, `series`, [`progress`], [`error`], [`config`] | used by all |
//!
//! Imports go down, except that `cluster` uses `notices`, `operations` uses `builds`, `sandbox`
//! uses `turn`, and `store` and `state` use `disks`.
//!
//! Invariants:
//! - The exit of a command is sent only after its turn is committed.
//! - Only the daemon's start names [`container`] and `vm`. All others go through `backend`.
//! - The turns of a sandbox are taken one at a time.
//! - Whatever is unknown makes the next capture larger, never smaller.
//!
//! Ignore rules and formats are in `scheduler/core` and `proto`, trees in `scheduler/fs`, runc and
//! CRIU in `scheduler/runtime`.

mod agent;
pub mod api;
mod backend;
mod backup;
mod builds;
#[cfg(test)]
mod clock;
mod cluster;
mod compose;
pub mod config;
pub mod container;
pub mod context;
pub mod daemon;
pub mod disks;
mod egress;
mod engine;
pub mod error;
mod events;
mod fuse;
pub mod host;
pub mod images;
mod key;
mod kubernetes;
pub mod membership;
mod metrics;
mod models;
mod notices;
mod operations;
pub mod progress;
pub mod run;
pub mod sandbox;
mod series;
pub mod state;
pub mod store;
mod teams;
pub mod turn;
mod vm;
mod volumes;

#[cfg(not(test))]
use tidepool_basics::clock;
use tidepool_basics::keyed_locks;
