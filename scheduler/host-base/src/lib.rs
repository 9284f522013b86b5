//! The lower layers of `tidepool-host`: one host with its sandboxes, their turns, back ends, disks
//! and images. `scheduler/host` has the operations and the API on top of them.
//!
//! Layers, from top to bottom:
//!
//! | module | responsibility |
//! |---|---|
//! | `container` | the back end of containers: runc, CRIU, the inspector, process memory |
//! | `vm` | the back end of microVMs: QEMU, the guest's agent, saved machines |
//! | `host` | knows the sandboxes, finds their hosts, starts and ends their copies |
//! | `membership` | this host's id, lease and assignments; connections to other hosts |
//! | `agent` | turns of agents, at their requests to a model |
//! | `egress` | the proxy between a filtered sandbox and the outside |
//! | `turn` | the end of a turn: observe, decide, capture, commit, remember |
//! | `sandbox` | the state of one sandbox |
//! | `context` | the parts of the host that all sandboxes share |
//! | `events` | the event log of this host's domain, and its webhooks |
//! | `backend` | the seam: the interface of a back end and its instances |
//! | `volumes` | named volumes in the store |
//! | `images` | images, in the store and on this host |
//! | `teams` | teams and tokens; their grants, their rates of requests and their stored bytes |
//! | `disks` | the disks of sandboxes, and the free space that they share |
//! | `store` | chunks, turns and checkpoints in the store |
//! | `state` | the state directory, the lease, and limits on disk, memory and processes |
//! | `models` | the URLs and keys of model services, and the connections to them |
//! | `engine` | the order of checkpoints of all sandboxes |
//! | `clock`, `fuse`, `key`, `metrics`, `series`, `progress`, `error`, `config` | used by all |
//!
//! Imports go down, except that `sandbox` uses `turn`, and `store` and `state` use `disks`.
//!
//! Invariants:
//! - Only the daemon's start names `container` and `vm`. All others go through `backend`.
//! - The turns of a sandbox are taken one at a time.
//! - Whatever is unknown makes the next capture larger, never smaller.
//!
//! Ignore rules and formats are in `scheduler/core` and `proto`, trees in `scheduler/fs`, runc and
//! CRIU in `scheduler/runtime`.

mod agent;
pub mod backend;
pub mod clock;
pub mod config;
pub mod container;
pub mod context;
pub mod disks;
pub mod egress;
pub mod engine;
pub mod error;
pub mod events;
mod fuse;
pub mod host;
pub mod images;
pub mod key;
pub mod membership;
pub mod metrics;
pub mod models;
pub mod progress;
pub mod sandbox;
mod series;
pub mod state;
pub mod store;
pub mod teams;
pub mod turn;
pub mod vm;
pub mod volumes;

use tidepool_basics::keyed_locks;
