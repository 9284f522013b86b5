//! The operations on sandboxes of this host, one file for each kind. The API and `cluster/` call
//! them with the [`Host`](crate::host::Host).

pub(crate) mod annotations;
pub(crate) mod background;
pub(crate) mod changes;
pub(crate) mod checkpoint;
pub(crate) mod commands;
pub(crate) mod create;
pub(crate) mod deaths;
pub(crate) mod egress;
pub(crate) mod eviction;
pub(crate) mod exec;
pub(crate) mod fallback;
pub(crate) mod files;
pub(crate) mod fork;
pub(crate) mod give_up;
pub(crate) mod healing;
pub(crate) mod history;
pub(crate) mod isolation;
pub(crate) mod lifecycle;
pub(crate) mod lifetimes;
mod lineage;
pub(crate) mod merge;
pub(crate) mod patch;
pub(crate) mod pause;
pub(crate) mod quotas;
pub(crate) mod reboot;
pub(crate) mod recovery;
pub(crate) mod relatives;
mod repeated;
pub(crate) mod restore;
pub(crate) mod salvage;
pub(crate) mod secrets;
pub(crate) mod sleep;
pub(crate) mod teams;
pub(crate) mod transactions;
pub(crate) mod turn_output;
mod verification;
