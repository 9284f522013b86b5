//! Retention rules, and the plans that apply them. The store's state machine decides with these
//! types, and operators send them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::space::UsageKind;
use crate::ids::{CheckpointId, DomainId, SandboxId, TurnNo};

/// The sandboxes to which a rule applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RetentionScope)]
pub enum Scope {
    /// Every sandbox.
    All,
    /// The sandboxes of one domain.
    Domain(DomainId),
    /// The sandboxes with this label.
    Label { key: String, value: String },
    /// One sandbox.
    Sandbox(SandboxId),
    /// The sandboxes of one team.
    Team(String),
}

/// The checkpoints that a rule keeps. The default keeps only those that are always kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = RetentionKeep)]
pub struct Keep {
    /// The newest N checkpoints.
    pub last: u32,
    /// Checkpoints of at most this age; 0 keeps none.
    pub within_ms: u64,
    /// The newest checkpoint of each of the last N hours that have a checkpoint.
    pub hourly: u32,
    /// The same for days (UTC).
    pub daily: u32,
    /// The same for weeks (Monday to Sunday, UTC).
    pub weekly: u32,
}

impl Keep {
    /// The value of `last` that keeps every checkpoint.
    pub const ALL: u32 = u32::MAX;
}

/// The ages at which an automatic rule deletes other things than checkpoints. 0 stands for never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = RetentionExpiry)]
pub struct Expiry {
    /// Turns, with their output, journaled responses and idempotency keys.
    pub turns_ms: u64,
    /// Sandboxes that were stopped or removed, with all their checkpoints.
    pub stopped_ms: u64,
    /// Images that no sandbox uses. Only in a rule for all sandboxes or for a domain.
    pub images_ms: u64,
    /// Sandboxes that sleep, with all their checkpoints.
    #[serde(skip_serializing_if = "is_never")]
    pub sleeping_ms: u64,
    /// Snapshots of the E2B API from which no sandbox is created.
    #[serde(skip_serializing_if = "is_never")]
    pub snapshots_ms: u64,
    /// Templates of the E2B API, and their single builds, from which no sandbox is created.
    #[serde(skip_serializing_if = "is_never")]
    pub templates_ms: u64,
}

fn is_never(ms: &u64) -> bool {
    *ms == 0
}

impl Expiry {
    /// Lists the times, each with the word that follows `--expire-` in its option.
    pub fn list_times(&self) -> [(&'static str, u64); 6] {
        [
            ("turns", self.turns_ms),
            ("stopped", self.stopped_ms),
            ("images", self.images_ms),
            ("sleeping", self.sleeping_ms),
            ("snapshots", self.snapshots_ms),
            ("templates", self.templates_ms),
        ]
    }

    /// Lists the times of whole sandboxes and images.
    pub fn list_whole_times(&self) -> [u64; 5] {
        let [_turns, whole @ ..] = self.list_times().map(|(_, ms)| ms);
        whole
    }

    /// Returns whether sleeping sandboxes, snapshots or templates expire.
    pub fn has_idle_times(&self) -> bool {
        [self.sleeping_ms, self.snapshots_ms, self.templates_ms] != [0; 3]
    }

    pub fn removes_sandboxes(&self) -> bool {
        self.stopped_ms > 0 || self.has_idle_times()
    }

    pub fn is_never(&self) -> bool {
        *self == Self::default()
    }
}

/// A retention rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RetentionRule)]
pub struct Rule {
    pub scope: Scope,
    pub keep: Keep,
    /// The store applies the rule by itself. Otherwise only an applied plan removes anything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto: bool,
    #[serde(default, skip_serializing_if = "Expiry::is_never")]
    pub expire: Expiry,
}

/// The retention rules of a cluster, sorted by scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RuleList {
    /// Grows with each change.
    pub version: u64,
    pub rules: Vec<Rule>,
    /// The sandboxes and images that the rules let expire, by kind. Only present on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiring: Option<Vec<ExpiryPreview>>,
}

/// The things of one kind that retention rules let expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExpiryPreview {
    pub kind: UsageKind,
    /// So many expire, unless they are used before their time has passed.
    pub count: u64,
    /// The time of so many has passed already. They go as soon as no pause holds them back. Absent
    /// if the store does not tell the ages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    /// The time until the first of them goes, with all pauses. Absent if that time is unknown, as
    /// while the clocks of the store do not agree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_in_s: Option<u64>,
    /// The names of at most 20 of them. The due ones come first.
    pub names: Vec<String>,
}

/// The query of the list of rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RuleQuery {
    /// Also tells what the rules let expire, and when. That reads every sandbox.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expiring: bool,
}

/// Sets or removes one rule. At most one of `sandbox`, `label`, `team` and `domain` narrows its
/// scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRule {
    /// A name or an id.
    pub sandbox: Option<String>,
    pub label: Option<Label>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    pub domain: Option<DomainId>,
    /// Exactly one of `keep` and `clear` is set.
    pub keep: Option<Keep>,
    /// Removes the rule of this scope.
    #[serde(default)]
    pub clear: bool,
    /// Lets the store apply the rule by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto: bool,
    /// Needs `auto`.
    #[serde(default, skip_serializing_if = "Expiry::is_never")]
    pub expire: Expiry,
}

/// A label of a sandbox. Key and value have at most 128 bytes each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Label {
    pub key: String,
    pub value: String,
}

/// Changes labels of a sandbox, which select its rule. A sandbox has at most 64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetLabels {
    /// A name or an id.
    pub sandbox: String,
    /// An empty value removes its label. Labels that are not named stay.
    pub labels: BTreeMap<String, String>,
}

/// All labels of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxLabels {
    /// The sandbox's name.
    pub sandbox: String,
    pub labels: BTreeMap<String, String>,
}

/// Keeps a checkpoint regardless of the rules, or lets them decide again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeepCheckpoint {
    /// A name or an id.
    pub sandbox: String,
    /// An id, a unique prefix, or `@N` for turn N.
    pub checkpoint: String,
    pub kept: bool,
}

/// A checkpoint, and whether it is kept regardless of the rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptCheckpoint {
    pub checkpoint: CheckpointId,
    pub kept: bool,
}

/// The reason for keeping or removing a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RetentionReason)]
pub enum Reason {
    /// It is the head of the sandbox, or the head lacks chunks.
    Head,
    #[serde(rename = "kept")]
    KeptOnRequest,
    /// The named sandbox was forked from it.
    #[serde(rename = "branch_point")]
    ForkOrigin(SandboxId),
    /// No rule matches the sandbox.
    NoRule,
    /// It is among the newest.
    Last,
    /// It is young enough.
    Within,
    /// It is the newest of its hour.
    Hourly,
    /// It is the newest of its day.
    Daily,
    /// It is the newest of its week.
    Weekly,
    /// The rule of this scope does not keep it.
    #[serde(rename = "not_kept")]
    NotKeptByRule(Scope),
}

/// The decision on one checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RetentionDecision)]
pub struct Decision {
    pub checkpoint: CheckpointId,
    pub turn: TurnNo,
    pub created_ms: u64,
    pub remove: bool,
    pub reason: Reason,
}

/// The decisions on the history of one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxPlan {
    pub sandbox: SandboxId,
    pub name: String,
    /// The change count for which the plan is valid.
    pub changes: u64,
    pub decisions: Vec<Decision>,
}

impl SandboxPlan {
    pub fn checkpoints_to_remove(&self) -> impl Iterator<Item = CheckpointId> + '_ {
        let removals = self.decisions.iter().filter(|d| d.remove);
        removals.map(|d| d.checkpoint)
    }
}

/// The checkpoints that the rules remove. Any later change of a rule voids it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetentionPlan {
    pub cluster: String,
    pub made_ms: u64,
    /// The version of the rules that the plan is based on.
    #[serde(rename = "policies")]
    pub rules_version: u64,
    pub removes: u64,
    pub keeps: u64,
    /// The approximate space that a collection frees after the plan is applied.
    pub bytes_back: u64,
    pub sandboxes: Vec<SandboxPlan>,
}

/// The result of applying a plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AppliedPlan {
    /// The number of removed checkpoints, and of their sandboxes.
    pub removed: u64,
    pub sandboxes: u64,
    /// Sandboxes that have changed, so that they keep checkpoints which the plan removes.
    pub changed: Vec<String>,
    /// Those checkpoints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spared: Vec<SparedCheckpoint>,
}

/// A checkpoint that stays although a plan removes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SparedCheckpoint {
    /// The sandbox's name.
    pub sandbox: String,
    pub checkpoint: CheckpointId,
    /// Why the rules keep it now. Absent if the sandbox changed during the removal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
}
