//! Conditions: the states of a cluster that need a person. `docs/monitoring.md` lists them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::SandboxId;

/// A list names so many conditions of one kind. One more entry stands for the rest.
const MAX_NAMED: usize = 10;

/// The conditions of a host's domain and of its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    pub state: HealthState,
    /// The host that answers.
    pub host: String,
    pub checked_ms: u64,
    /// The critical ones first.
    pub conditions: Vec<Condition>,
}

/// The severity of the worst condition, or `ok` without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    Ok,
    Warning,
    Critical,
}

impl HealthState {
    pub fn of(conditions: &[Condition]) -> Self {
        match conditions.iter().map(|condition| condition.severity).max() {
            None => Self::Ok,
            Some(Severity::Warning) => Self::Warning,
            Some(Severity::Critical) => Self::Critical,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The urgency of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something is less safe, or will fail later.
    Warning,
    /// Something has failed, or is lost.
    Critical,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A state that needs a person.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Condition {
    /// Such as `host_lost` or `disk_full`. Later releases add kinds.
    pub kind: String,
    pub severity: Severity,
    /// The name of a host, a sandbox or the like. Empty for the whole cluster.
    pub subject: String,
    /// The state, in one sentence.
    pub message: String,
    /// The action that ends it.
    pub remedy: String,
    /// 1, except in the entry that stands for all further conditions of its kind.
    pub count: u64,
}

impl Condition {
    /// Joins the message and the remedy, for lists of warnings.
    pub fn to_sentence(&self) -> String {
        format!("{}; {}", self.message, self.remedy)
    }
}

/// The kinds of conditions that this release raises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    StoreUnavailable,
    DiskFull,
    SandboxStranded,
    DataDamaged,
    CheckpointBroken,
    HistoryBroken,
    HostLost,
    StartsFailing,
    HostUnreachable,
    NodeSilent,
    TooFewReplicas,
    DiskFilling,
    MemoryFull,
    DrainBlocked,
    HostUnmatched,
    TurnsUnprotected,
    ProcessesUnsaved,
    WritesWaiting,
    BackupFailed,
    BackupLate,
    CollectionLate,
    UpkeepFailing,
    RetentionManual,
    DamageFound,
    CertificateExpiring,
    MixedVersions,
    HostDegraded,
    EventsDelayed,
    WebhookFailing,
    ClockWrong,
}

impl ConditionKind {
    pub const ALL: &[Self] = &[
        Self::StoreUnavailable,
        Self::DiskFull,
        Self::SandboxStranded,
        Self::DataDamaged,
        Self::CheckpointBroken,
        Self::HistoryBroken,
        Self::HostLost,
        Self::StartsFailing,
        Self::HostUnreachable,
        Self::NodeSilent,
        Self::TooFewReplicas,
        Self::DiskFilling,
        Self::MemoryFull,
        Self::DrainBlocked,
        Self::HostUnmatched,
        Self::TurnsUnprotected,
        Self::ProcessesUnsaved,
        Self::WritesWaiting,
        Self::BackupFailed,
        Self::BackupLate,
        Self::CollectionLate,
        Self::UpkeepFailing,
        Self::RetentionManual,
        Self::DamageFound,
        Self::CertificateExpiring,
        Self::MixedVersions,
        Self::HostDegraded,
        Self::EventsDelayed,
        Self::WebhookFailing,
        Self::ClockWrong,
    ];

    /// Returns the name in the API and in metrics. It never changes.
    pub fn name(self) -> &'static str {
        match self {
            Self::StoreUnavailable => "store_unavailable",
            Self::DiskFull => "disk_full",
            Self::SandboxStranded => "sandbox_stranded",
            Self::DataDamaged => "data_damaged",
            Self::CheckpointBroken => "checkpoint_broken",
            Self::HistoryBroken => "history_broken",
            Self::HostLost => "host_lost",
            Self::StartsFailing => "starts_failing",
            Self::HostUnreachable => "host_unreachable",
            Self::NodeSilent => "node_silent",
            Self::TooFewReplicas => "too_few_replicas",
            Self::DiskFilling => "disk_filling",
            Self::MemoryFull => "memory_full",
            Self::DrainBlocked => "drain_blocked",
            Self::HostUnmatched => "host_unmatched",
            Self::TurnsUnprotected => "turns_unprotected",
            Self::ProcessesUnsaved => "processes_unsaved",
            Self::WritesWaiting => "writes_waiting",
            Self::BackupFailed => "backup_failed",
            Self::BackupLate => "backup_late",
            Self::CollectionLate => "collection_late",
            Self::UpkeepFailing => "upkeep_failing",
            Self::RetentionManual => "retention_manual",
            Self::DamageFound => "damage_found",
            Self::CertificateExpiring => "certificate_expiring",
            Self::MixedVersions => "mixed_versions",
            Self::HostDegraded => "host_degraded",
            Self::EventsDelayed => "events_delayed",
            Self::WebhookFailing => "webhook_failing",
            Self::ClockWrong => "clock_wrong",
        }
    }

    pub fn severity(self) -> Severity {
        match self {
            Self::StoreUnavailable
            | Self::DiskFull
            | Self::SandboxStranded
            | Self::DataDamaged
            | Self::CheckpointBroken
            | Self::HostLost
            | Self::StartsFailing => Severity::Critical,
            _ => Severity::Warning,
        }
    }

    /// Makes a condition of this kind.
    pub fn raise(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        Condition {
            kind: self.name().to_owned(),
            severity: self.severity(),
            subject: subject.into(),
            message: message.into(),
            remedy: remedy.into(),
            count: 1,
        }
    }
}

/// Sorts conditions by severity and kind, and bounds their number. The sum of their counts stays.
pub fn condense_conditions(conditions: impl IntoIterator<Item = Condition>) -> Vec<Condition> {
    let mut by_kind = BTreeMap::<_, Vec<Condition>>::new();
    for condition in conditions {
        let order = (
            std::cmp::Reverse(condition.severity),
            condition.kind.clone(),
        );
        by_kind.entry(order).or_default().push(condition);
    }
    let mut condensed = Vec::new();
    for of_kind in by_kind.into_values() {
        let (mut named, mut rest): (Vec<_>, Vec<_>) =
            of_kind.into_iter().partition(|c| c.count == 1);
        rest.extend(named.drain(named.len().min(MAX_NAMED)..));
        condensed.extend(named);
        let count = rest
            .iter()
            .fold(0, |sum: u64, c| sum.saturating_add(c.count));
        match rest.pop() {
            Some(last) if count > 1 => condensed.push(Condition {
                subject: String::new(),
                message: format!(
                    "there are {count} more conditions of the kind {}",
                    last.kind
                ),
                remedy: "they appear here as the others end".to_owned(),
                count,
                ..last
            }),
            last => condensed.extend(last),
        }
    }
    condensed
}

/// The conditions that a host finds on itself. It sends them to the leader of the meta group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    pub name: String,
    pub release: String,
    pub conditions: Vec<Condition>,
    /// The values of its option `private-range`.
    pub private_ranges: Vec<String>,
    /// The tickets of the starts that it has refused lately, since it takes no sandboxes.
    pub refused_tickets: Vec<u64>,
}

/// The figures by which an autoscaler sizes the hosts of a domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetCapacity {
    /// The memory for sandboxes on the hosts that take sandboxes.
    pub memory_bytes: u64,
    pub free_bytes: u64,
    /// The sandboxes and creations that need a host with room.
    pub waiting: u64,
}

/// The leader's response to a [`HostReport`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetHealth {
    /// The conditions of the store's nodes and of certificates, some seconds old.
    pub store: Vec<Condition>,
    /// Lost hosts, stranded sandboxes, and the reports of all other hosts.
    pub fleet: Vec<Condition>,
    /// The number of the domain's hosts in each state.
    pub hosts: BTreeMap<String, u64>,
    /// The asking host is to give its sandboxes away.
    pub is_draining: bool,
    /// The sandboxes of the domain whose newest checkpoint lacks chunks.
    pub broken_heads: Vec<SandboxId>,
    /// Absent if the leader lacks the reports of hosts.
    pub capacity: Option<FleetCapacity>,
}
