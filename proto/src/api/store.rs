//! Requests of operators about the store: its nodes, collections and scrubs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::health::Condition;
use crate::ids::{DomainId, GcRound, NodeId, SandboxId, TurnNo};

/// The way from a host to its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreAccess {
    /// The host has a store node, and with it an operator's rights. Otherwise the store refuses
    /// its changes, and an operator turns to `addresses`.
    pub is_operator: bool,
    /// The nodes in the host's options. Empty if it has a node of its own.
    pub addresses: Vec<String>,
    /// All nodes that are not removed.
    pub nodes: Vec<NodeId>,
}

/// A node of the store. The figures are absent if it does not answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreNode {
    pub id: NodeId,
    pub addr: String,
    /// The failure domain; empty if the node has one to itself.
    pub zone: String,
    /// `joining`, `active` or `draining`.
    pub state: String,
    pub reachable: bool,
    /// The number of raft groups with a replica on this node. A drained node has 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
    /// The number of those groups that this node leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leads: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chunks: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chunk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The node lacks the free space for new data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corruptions: Option<u64>,
    /// Why the node is not reachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Asks for a token with which nodes join the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InviteNodes {
    /// The lifetime of the token.
    #[schema(minimum = 1, maximum = 43200)]
    pub minutes: u64,
    /// How many nodes may use the token.
    #[schema(minimum = 1, maximum = 1024)]
    pub uses: u32,
}

/// A token for `tidepool-store join`. A node that joins gets the key of the cluster's authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeInvitation {
    pub token: String,
    pub minutes: u64,
    pub uses: u32,
}

/// Changes the state of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetNodeState {
    pub state: WantedNodeState,
    /// Removes a node that still has replicas, because its data is lost for good.
    #[serde(default)]
    pub dead: bool,
}

/// A state that an operator can give a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WantedNodeState {
    /// The node keeps shards.
    Active,
    /// The node moves its shards to others.
    Draining,
    /// The node leaves for good.
    Removed,
}

/// Collects the chunks that no checkpoint and no image needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunGc {
    /// The longest wait for running uploads. Default: 5 minutes.
    pub grace_ms: Option<u64>,
    /// Counts the unused chunks without deleting them.
    pub dry_run: bool,
}

/// The phase of a collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = GcPhase)]
pub enum Phase {
    /// There was no collection yet.
    #[default]
    Never,
    Begin,
    /// Waits for open uploads.
    Wait,
    /// Moves the fence of every group.
    Cut,
    Mark,
    Sweep,
    Done,
    Failed,
}

/// The report of a collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GcReport {
    pub phase: Phase,
    /// 0 for a dry run.
    pub round: GcRound,
    /// A dry run begins no round and deletes nothing.
    pub dry: bool,
    /// The store started it by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Completed passes of marking and sweeping. A store with more chunks than the memory for
    /// marks allows needs several.
    #[serde(default)]
    pub passes: u64,
    pub started_ms: u64,
    /// 0 while the collection runs.
    pub ended_ms: u64,
    /// Checkpoints, images and journaled outputs where marking began.
    pub roots: u64,
    /// Distinct chunks with links that were visited.
    pub nodes: u64,
    /// Links that were followed. A chunk counts once for each link to it.
    pub links: u64,
    /// Links to chunks that the store lacks. Absent until the marking has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<u64>,
    /// Chunks that nothing needs, and the size of their bodies.
    pub garbage: u64,
    pub garbage_bytes: u64,
    /// The part of the garbage that was deleted. Uploads may have pinned the rest meanwhile.
    pub swept: u64,
    pub swept_bytes: u64,
    /// Uploads in this node's shards that were still open after the grace period. They have to pin
    /// their chunks again.
    pub interrupted: u64,
    /// The time for which it waited for uploads.
    #[serde(default)]
    pub waited_ms: u64,
    /// The reason for a failure.
    pub error: Option<String>,
}

/// The disks of the store, and the work that it does by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct UpkeepStatus {
    /// The free space of the fullest node.
    pub free_bytes: u64,
    /// The time until the first disk is full. Absent unless the store grows steadily.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full_in_s: Option<u64>,
    /// Retention rules that the store applies by itself.
    pub automatic_rules: u64,
    /// Retention rules that remove nothing until a plan is applied.
    pub manual_rules: u64,
    /// The end of the last collection; 0 if there was none.
    pub collected_ms: u64,
    /// The end of the oldest among the nodes' last scrubs; 0 if a node had none.
    pub scrubbed_ms: u64,
    /// Present while the expiry of whole sandboxes and images is paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_pause: Option<ExpiryPause>,
}

/// A time in which retention rules hold back the deletion of whole sandboxes and images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ExpiryPause {
    /// `outage`, `clock_jump`, `rule_change` or `no_agreed_time`. A change of the rules holds back
    /// only the deletions that it has brought forward.
    pub cause: String,
    /// The time until the pause has ended for all rules. Absent if the pause lasts as long as its
    /// cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_in_s: Option<u64>,
}

/// The response of one store node to a request for its upkeep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpkeepReport {
    pub status: UpkeepStatus,
    /// A rule removes whole sandboxes.
    pub expires_sandboxes: bool,
    /// The shortest time after which a rule removes unused images.
    pub images_ms: Option<u64>,
    /// The time that the clocks of the store agree on.
    pub agreed_ms: Option<u64>,
    /// Problems that need a person, one sentence each.
    pub warnings: Vec<String>,
    /// The same with their kinds.
    pub conditions: Vec<Condition>,
    /// The release of each node in the report, by its id.
    pub releases: BTreeMap<u64, String>,
    pub broken: Vec<BrokenSandbox>,
}

/// A sandbox with checkpoints that lack chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenSandbox {
    pub id: SandboxId,
    pub name: String,
    pub domain: DomainId,
    /// The checkpoint of its last turn is among them.
    pub has_broken_head: bool,
    pub checkpoints: u64,
    /// The turns of the first few.
    pub turns: Vec<TurnNo>,
}

impl UpkeepReport {
    /// Combines the reports of two nodes into the worse figures and all warnings.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        let (own, theirs) = (&mut self.status, other.status);
        own.free_bytes = own.free_bytes.min(theirs.free_bytes);
        own.full_in_s = own.full_in_s.into_iter().chain(theirs.full_in_s).min();
        own.automatic_rules = own.automatic_rules.max(theirs.automatic_rules);
        own.manual_rules = own.manual_rules.max(theirs.manual_rules);
        own.collected_ms = own.collected_ms.max(theirs.collected_ms);
        own.scrubbed_ms = own.scrubbed_ms.min(theirs.scrubbed_ms);
        let pauses = own
            .expiry_pause
            .take()
            .into_iter()
            .chain(theirs.expiry_pause);
        own.expiry_pause = pauses.max_by_key(|pause| pause.ends_in_s.unwrap_or(u64::MAX));
        self.images_ms = self.images_ms.into_iter().chain(other.images_ms).min();
        self.expires_sandboxes |= other.expires_sandboxes;
        for warning in other.warnings {
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        for condition in other.conditions {
            if !self.conditions.contains(&condition) {
                self.conditions.push(condition);
            }
        }
        self.releases.extend(other.releases);
        self.broken.extend(other.broken);
        self.broken.sort_by_key(|sandbox| sandbox.id);
        self.broken.dedup_by_key(|sandbox| sandbox.id);
        self
    }
}

/// Starts a scrub, or changes the settings of a running one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StartScrub {
    /// The bytes that the node reads per second. Default, and for 0: the node's setting.
    pub pace: Option<u64>,
    /// Deletes unreferenced data that a scrub found at least this long ago. Default: 10 minutes.
    pub orphan_grace_ms: Option<u64>,
}

/// The report of a scrub pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ScrubReport {
    pub running: bool,
    /// Speed limit, in bytes per second.
    pub pace: u64,
    /// 0 if there was no pass since the node started.
    pub started_ms: u64,
    /// 0 until the pass ends.
    pub ended_ms: u64,
    /// Verified bodies, and their size.
    pub bodies: u64,
    pub bytes: u64,
    /// Damaged or missing bodies, and how many of them were repaired.
    pub damaged: u64,
    pub repaired: u64,
    /// Chunks for which no reachable node had a good copy. They count as missing until an upload or
    /// a later pass brings one.
    pub quarantined: u64,
    /// The first few of them.
    pub quarantined_names: Vec<String>,
    /// Checkpoints in this node's shards that lack chunks. Conditions name their sandboxes.
    pub broken_checkpoints: u64,
    /// Bodies without a row, their size, and how many of them were deleted.
    pub orphans: u64,
    pub orphan_bytes: u64,
    pub orphans_removed: u64,
    /// The reason why the pass ended early.
    pub error: Option<String>,
}

/// The running or the last scrub of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeScrub {
    pub node: NodeId,
    /// If not, `error` says why.
    pub reachable: bool,
    #[serde(flatten)]
    pub report: ScrubReport,
}
