//! `tidepool-host`: the daemon of one host. It runs sandboxes, observes what each turn changes,
//! checkpoints what a recovery would miss, and restores.
//!
//! Layers, from top to bottom, above those of [`tidepool_host_base`]:
//!
//! | module | responsibility |
//! |---|---|
//! | [`run`] | the daemon's threads, listeners and signals |
//! | [`api`] | HTTP requests and answers |
//! | [`daemon`] | start, status, conditions and shutdown |
//! | `kubernetes` | cordons and drains of this host's node |
//! | `notices` | the evacuation of a spot host whose cloud takes it away |
//! | `backup` | backups on request and on a schedule; the start of restored sandboxes |
//! | `builds` | image builds and their cache |
//! | `compose` | Compose projects as groups in the types of the API |
//! | `cluster` | work that spans hosts: the lease, arrivals, departures, forwarding |
//! | `operations` | create, exec, restore, fork, merge and remove; adoption after a restart |
//!
//! Imports go down, except that `cluster` uses `notices`, and `operations` uses `builds`.
//!
//! The exit of a command is sent only after its turn is committed.

pub mod api;
mod backup;
mod builds;
mod cluster;
mod compose;
pub mod daemon;
mod kubernetes;
mod notices;
mod operations;
pub mod run;

use tidepool_host_base::{
    backend, clock, config, container, context, disks, egress, engine, error, events, host, images,
    key, membership, metrics, models, progress, sandbox, state, store, teams, turn, vm, volumes,
};
