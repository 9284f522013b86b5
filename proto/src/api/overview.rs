//! Summaries whose size does not grow with the cluster: its sandboxes, their forks, and the effect
//! of a retention rule.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::SandboxInfo;
use crate::ids::{SandboxId, TurnNo};

/// Selects the sandboxes of an overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OverviewRange {
    /// Only sandboxes whose name contains this text, in any case.
    pub search: Option<String>,
    /// Only sandboxes that the host of this name runs.
    pub host: Option<String>,
    /// The number of sandboxes before the page. Default: 0.
    pub skip: Option<u32>,
    /// The most sandboxes in the page. Default: 25; more than 200 count as 200.
    pub limit: Option<u32>,
}

/// The totals of a domain, and a page of its sandboxes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    /// The name and the version of the host that answers.
    pub host: String,
    pub version: String,
    pub is_in_cluster: bool,
    /// The sandboxes that run, start or are paused.
    pub living: u64,
    pub total: u64,
    /// The size of the images, files and memory of the living sandboxes if they shared nothing.
    pub logical_bytes: u64,
    /// The size of one replica of the store: images, checkpoints and output of all domains. With
    /// more than three store nodes, it is estimated from the share of one.
    pub stored_bytes: u64,
    /// The sandboxes that the parameters select, on all pages.
    pub matches: u64,
    /// The living ones first, then the others; each part by name.
    pub sandboxes: Vec<SandboxInfo>,
}

/// Selects a page of forks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ForkRange {
    /// The number of forks before the page. Default: 0.
    pub skip: Option<u32>,
    /// The most forks in the page. Default: 25; more than 200 count as 200.
    pub limit: Option<u32>,
}

/// The place of a sandbox in the tree of forks. The forks of a sandbox that was removed with its
/// checkpoints count as forks of its parent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Relatives {
    /// The oldest first, the parent last.
    pub ancestors: Vec<Relative>,
    pub sandbox: Relative,
    /// A page of its forks, oldest first.
    pub forks: Vec<Relative>,
}

/// A sandbox in the tree of forks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Relative {
    pub id: SandboxId,
    pub name: String,
    pub created_ms: u64,
    /// The turn of its parent with whose checkpoint it began. Absent if it has no parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_at: Option<TurnNo>,
    /// The number of its own forks.
    pub forks: u64,
}

/// The effect that all retention rules would have on the present checkpoints after a change of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RulePreview {
    /// Checkpoints in all sandboxes.
    pub keeps: u64,
    pub removes: u64,
    /// The approximate space that a collection frees after their removal.
    pub bytes_back: u64,
    /// The number of sandboxes that lose checkpoints.
    pub affected: u64,
    /// The 20 of them that lose most.
    pub sandboxes: Vec<SandboxPreview>,
    /// The sandboxes and images that the rules would let expire, by kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expiring: Option<Vec<super::retention::ExpiryPreview>>,
}

/// The effect of retention on one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxPreview {
    pub id: SandboxId,
    pub name: String,
    pub keeps: u64,
    pub removes: u64,
    /// Its checkpoints from the oldest on, in at most 64 groups. A value is true if a checkpoint of
    /// its group is kept.
    pub kept: Vec<bool>,
}
