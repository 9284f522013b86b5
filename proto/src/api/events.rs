//! The event log: its events, its pages and its stream.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{ApiError, is_zero};
use crate::ids::SandboxId;

/// The actor of everything that no request asked for.
pub const OWN_ACTOR: &str = "tidepool";
/// The kind of the event by which a planned stop tells that it has cut a request to a model.
pub const INTERRUPTED: &str = "sandbox.interrupted";

/// Something that happened in a domain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoggedEvent {
    /// Its number in the log, from 1.
    pub seq: u64,
    /// 32 hex digits that no other event has. Empty for `event.unreadable`.
    pub id: String,
    /// The time on the machine that recorded it. Only `seq` gives the order.
    pub time_ms: u64,
    /// Such as `sandbox.created`. The part before the dot is its group. Later releases add kinds.
    pub kind: String,
    /// `root@HOST`, `daemon@HOST`, a certificate as `ROLE:NAME#SERIAL`, a token as
    /// `token:TEAM/NAME#ID`, or `tidepool`.
    pub actor: String,
    /// The team that it concerns, and that sees it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// The host on which it happened, or that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The name of its sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox_id: Option<SandboxId>,
    /// The labels of its sandbox.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// One sentence for people.
    pub message: String,
    /// Further facts, which depend on the kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    /// The steps of a failover or a move, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<EventStep>,
}

/// A step of a failover or a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventStep {
    /// `assigned`, `began`, `fetched` or `restored`.
    pub name: String,
    pub time_ms: u64,
}

/// Chooses a page of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct EventRange {
    /// Lists the events that follow this number. Default: the newest ones.
    pub after: Option<u64>,
    /// Only events with a lower number.
    pub before: Option<u64>,
    /// The most events, from 1 to 1,000. Default: 100.
    pub limit: Option<u32>,
    /// Only the events of sandboxes with this name or id, also of removed ones.
    pub sandbox: Option<String>,
    /// Only this kind, such as `sandbox.forked`, or this group, such as `failover`.
    pub kind: Option<String>,
    /// Only the events of sandboxes with this label, as `KEY=VALUE`.
    pub label: Option<String>,
}

/// Chooses the events of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct FollowEvents {
    /// Begins with the event that follows this number. Default: the next new one.
    pub after: Option<u64>,
    /// Only the events of sandboxes with this name or id.
    pub sandbox: Option<String>,
    /// Only this kind or this group.
    pub kind: Option<String>,
    /// Only the events of sandboxes with this label, as `KEY=VALUE`.
    pub label: Option<String>,
}

/// A part of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventPage {
    /// Oldest first.
    pub events: Vec<LoggedEvent>,
    /// The `after` of the next page, or of a stream that goes on from here.
    pub next_after: u64,
    /// The `before` of the previous page. Absent if there is none, and in a page with `after`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_before: Option<u64>,
    /// So many events behind `after`, of any kind, are no longer in the log.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub missed: u64,
}

/// A line of the stream of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum EventLine {
    Event {
        event: Box<LoggedEvent>,
    },
    /// All events up to this number are sent. It is the first line, and comes every 10 s.
    Position {
        after: u64,
    },
    /// So many events left the log before they were sent.
    Missed {
        count: u64,
    },
    /// The last line. A new stream can go on behind the last event or position.
    Error {
        error: ApiError,
    },
}
