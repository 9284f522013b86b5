//! [`Report`]: what a refounding keeps and what it loses.

use serde::Serialize;
use tidepool_proto::{GroupId, NodeId, SandboxId, TurnNo};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The only node of the new cluster.
    pub founder: NodeId,
    /// The other members of the old cluster. None of them can come back.
    pub removed_nodes: Vec<Member>,
    /// The hosts that ran those nodes.
    pub removed_hosts: Vec<String>,
    /// The meta group, and the shards that have sandboxes.
    pub groups: Vec<GroupSource>,
    /// The number of sandboxes that keep all their surviving records.
    pub whole_sandboxes: u64,
    pub repaired_sandboxes: Vec<SandboxRepair>,
    pub lost_sandboxes: Vec<LostSandbox>,
    pub whole_images: u64,
    pub lost_images: Vec<String>,
}

impl Report {
    /// Whether anything that the survivors know of is lost.
    pub fn has_losses(&self) -> bool {
        !self.repaired_sandboxes.is_empty()
            || !self.lost_sandboxes.is_empty()
            || !self.lost_images.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Member {
    pub id: NodeId,
    pub addr: String,
}

/// The origin of a group's records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GroupSource {
    pub group: GroupId,
    /// The survivor with the newest replica; none if no survivor has one.
    pub node: Option<NodeId>,
    /// The time of the last command in its log. Nobody knows of later ones.
    pub last_change_ms: Option<u64>,
}

/// A sandbox that loses a part of its history, because chunks are missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SandboxRepair {
    pub id: SandboxId,
    pub name: String,
    /// The last turn that the survivors know of.
    pub known_turn: TurnNo,
    /// The turn from which it goes on.
    pub kept_turn: TurnNo,
    /// Checkpoints up to that turn that are lost, by their turns.
    pub lost_checkpoints: Vec<TurnNo>,
    /// Turns before it whose output is lost. A retry with their keys runs their commands again.
    pub lost_results: Vec<TurnNo>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LostSandbox {
    pub id: SandboxId,
    pub name: String,
    pub reason: SandboxLoss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SandboxLoss {
    /// Only its name survived.
    NoRecord,
    NoWholeCheckpoint,
    /// A newer sandbox has its name, so it had been removed.
    Superseded,
}
