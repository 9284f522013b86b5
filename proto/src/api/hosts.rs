//! The state of hosts, and the requests with which an operator changes it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::health::Condition;
use super::is_zero;
use crate::ids::NodeId;

/// The state of the daemon and its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostStatus {
    pub version: String,
    pub host: String,
    pub uptime_s: u64,
    pub state_dir: String,
    /// The inspector's probe set: `ctime`, `ext4`, `trampoline`, `syscalls` or `walk`.
    pub probe_set: String,
    /// Reasons why better probe sets are not in use, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub probe_fallbacks: Vec<String>,
    /// The faster ways that depend on the kernel or on CRIU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shortcuts: Vec<ShortcutStatus>,
    pub runc: Option<String>,
    pub criu: Option<String>,
    /// How this host runs microVMs, or why it cannot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub microvms: Option<String>,
    pub kernel: String,
    /// Deprecated: the `conditions`, one sentence each.
    #[serde(default)]
    #[schema(deprecated, required = true)]
    pub warnings: Vec<String>,
    /// Features that do not work on this host, and dangers to its cluster, the critical ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    pub store: StoreStatus,
    pub sandboxes_running: u64,
    pub sandboxes_total: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<HostMemory>,
}

/// The memory that a host has for sandboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostMemory {
    /// The memory that sandboxes use or are about to use, without their cached files.
    pub used_bytes: u64,
    /// The memory that sandboxes can still get. Other software on the machine may lessen it.
    pub free_bytes: u64,
    /// The number of sandboxes that wait until a host has memory for them: the host's own, and
    /// those whose creation it was asked for.
    pub waiting: u64,
}

impl HostMemory {
    pub fn new(used_bytes: u64, total_bytes: u64, waiting: u64) -> Self {
        Self {
            used_bytes,
            free_bytes: total_bytes.saturating_sub(used_bytes),
            waiting,
        }
    }
}

/// A faster way of a host. While it is off, the host takes the plain way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShortcutStatus {
    /// Its name for `tidepool-host --without-shortcut`.
    pub name: String,
    pub on: bool,
    /// Why it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A host of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostInfo {
    pub id: String,
    pub name: String,
    /// The address of its API for other hosts.
    pub addr: String,
    /// `active`, `draining`, `lost` or `removed`.
    pub state: String,
    pub kernel: String,
    pub memory_bytes: u64,
    /// Absent for a host that is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<HostMemory>,
    /// The names that a sandbox may need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub features: Vec<String>,
    /// The number of sandboxes that run there.
    pub sandboxes: u64,
    /// This host answered the request.
    pub is_this: bool,
}

/// Asks for a token with which hosts join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InviteHosts {
    /// The lifetime of the token.
    pub minutes: u64,
    /// How many hosts may use the token. It must be 0 with `spot`.
    pub uses: u32,
    /// The token is for any number of spot hosts, which get no store node and no operator's rights.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spot: bool,
}

/// A token for `tidepool-host --join`. Whoever has it can read everything in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostInvitation {
    pub token: String,
    /// For spot hosts: the serial number of the token's certificate, by which it can be revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
}

/// Changes the state of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeHost {
    /// `active`, `draining` or `removed`.
    pub state: String,
}

/// The effects of a host's new state on its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct HostChange {
    /// The store node of a lost host, which was removed with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed_node: Option<NodeId>,
    /// Work that is left to the operator, one sentence each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Moves all sandboxes of a host to others, because its machine will be taken away.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvacuateHost {
    /// The time from now until the machine is taken away.
    pub deadline_ms: u64,
}

/// The result of an evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Evacuation {
    /// The number of sandboxes that left the host.
    pub moved: u64,
    /// The names of the sandboxes still on the host. If its machine stops now, other hosts restore
    /// them from their last checkpoint.
    pub remaining: Vec<String>,
}

/// Moves sandboxes from full hosts to emptier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RebalanceHosts {
    /// Only lists the moves.
    pub dry_run: bool,
}

/// The moves of a drain or of a rebalancing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MovePlan {
    pub moves: Vec<PlannedMove>,
    /// The sandboxes that should move, but cannot.
    pub stays: Vec<BlockedMove>,
}

/// The move of a sandbox between two hosts, each by its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedMove {
    pub sandbox: String,
    pub from: String,
    pub to: String,
    /// A command that reads input from its client. The move waits for the end of this command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// A sandbox that stays on its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BlockedMove {
    pub sandbox: String,
    pub reason: String,
}

/// The state of the daemon's store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreStatus {
    /// `embedded`, or the addresses of the nodes.
    pub endpoint: String,
    pub chunks: u64,
    /// The size of these chunks on the node that answers.
    pub chunk_bytes: u64,
    /// The size of the images, files and memory of all running sandboxes if they shared nothing.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub logical_bytes: u64,
    pub ready: bool,
    /// The lowest number of living voters in any raft group of the store. `None` outside a cluster,
    /// or if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u64>,
    /// Absent if the store has not reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upkeep: Option<super::store::UpkeepStatus>,
}
