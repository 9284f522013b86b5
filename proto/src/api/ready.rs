//! Ready instances: restores of a checkpoint that wait, frozen, for a fork or a rollback.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::CheckpointId;

/// A request for ready instances of one checkpoint. An empty request only counts them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeepReady {
    /// The number of instances that are to wait for forks, from 0 to 32. Without this field, the
    /// number stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forks: Option<u32>,
    /// Whether an instance is to wait for a rollback. A sandbox has at most one such instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<bool>,
    /// The seconds for which these instances wait, from 1 to 3600. The default is 300.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u32>,
}

/// The ready instances of one checkpoint on the host of its sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReadyInfo {
    pub checkpoint: CheckpointId,
    /// The number of instances that wait for forks.
    pub forks: u32,
    /// An instance waits for a rollback.
    pub rollback: bool,
    /// Why the host has fewer instances than the request asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<String>,
}
