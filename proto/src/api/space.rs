//! The use of space: the bytes in the store by kind and by team, and the images on hosts.
//! Collections measure the former, and `tidepool df` shows both.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::GcRound;
use crate::teams::strip_team;

/// A kind of things that keep bytes in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UsageKind {
    Images,
    /// The parts of pulled layers that no image shows.
    Layers,
    BuildCache,
    /// The newest checkpoints of the sandboxes that neither sleep nor are stopped.
    Sandboxes,
    Volumes,
    /// Templates of the E2B API.
    Templates,
    /// Snapshots of the E2B API.
    Snapshots,
    /// The newest checkpoints of sleeping sandboxes.
    Sleeping,
    /// The newest checkpoints of stopped sandboxes.
    Stopped,
    /// The older checkpoints of all sandboxes.
    OldCheckpoints,
    /// The output of commands, and the responses of models.
    Turns,
    /// Things that were removed during the collection. The next collection frees their bytes.
    Removed,
}

impl UsageKind {
    /// Bytes that several kinds share count for the first kind. Store nodes name a kind by its
    /// position, so a new kind goes to the end.
    pub const ALL: [Self; 12] = [
        Self::Images,
        Self::Layers,
        Self::BuildCache,
        Self::Sandboxes,
        Self::Volumes,
        Self::Templates,
        Self::Snapshots,
        Self::Sleeping,
        Self::Stopped,
        Self::OldCheckpoints,
        Self::Turns,
        Self::Removed,
    ];

    /// Recognises the names under which the E2B gateway stores snapshots and templates.
    pub fn of_gateway_name(name: &str) -> Option<Self> {
        let is_id = |id: &str, len: usize| {
            id.len() == len && id.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-')
        };
        let rest = strip_team(name).strip_prefix("e2b")?;
        if let Some(id) = rest.strip_prefix("-template-tpl") {
            return is_id(id, 20).then_some(Self::Templates);
        }
        if let Some(id) = rest.strip_prefix("-build-") {
            return is_id(id, 36).then_some(Self::Templates);
        }
        is_id(rest.strip_suffix("-snapshot")?, 20).then_some(Self::Snapshots)
    }
}

/// The stored bytes of one kind and one team.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageRow {
    pub kind: UsageKind,
    /// Absent for things without a team. `*` stands for the smallest rows beyond the first 500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// The size of one copy, after deduplication and compression.
    pub bytes: u64,
}

/// The bytes that a collection has found in use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreUsage {
    /// The round of that collection.
    pub round: GcRound,
    /// Its end; 0 if no collection has measured the store yet.
    pub measured_ms: u64,
    /// The largest row comes first.
    pub rows: Vec<UsageRow>,
}

/// The images on the disk of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageCache {
    pub host: String,
    pub images: u64,
    /// The number of those images that the host's sandboxes use. The host may evict the others.
    pub in_use: u64,
    pub bytes: u64,
    pub inodes: u64,
    /// The reason why the host has not told its figures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The use of space in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SpaceReport {
    pub store: StoreUsage,
    pub hosts: Vec<ImageCache>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_the_gateway_makes_up_count_as_snapshots_or_templates() {
        let kind = UsageKind::of_gateway_name;
        let id = "0123456789abcdef0123";
        assert_eq!(
            kind(&format!("lab~e2b{id}-snapshot")),
            Some(UsageKind::Snapshots)
        );
        assert_eq!(
            kind(&format!("e2b-template-tpl{id}")),
            Some(UsageKind::Templates)
        );
        let build = "e2b-build-01234567-89ab-cdef-0123-456789abcdef";
        assert_eq!(kind(build), Some(UsageKind::Templates));
        for name in [
            "e2b-build-1",
            "e2b-snapshot",
            "my-snapshot",
            &format!("e2b{id}"),
        ] {
            assert_eq!(kind(name), None, "{name}");
        }
        assert!(
            UsageKind::ALL
                .iter()
                .enumerate()
                .all(|(n, kind)| *kind as usize == n)
        );
    }
}
