//! The features of store nodes that a release may lack. A cluster uses one only once all its nodes
//! have it; see `docs/design/25-features.md`.

/// Commands, fields or requests that a store node of an older release does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The list of issued and revoked certificates, and their renewal.
    Certificates,
    /// Splits of shards, and the balanced placement.
    Splits,
    /// The import of sandboxes from a backup.
    Import,
    /// Automatic retention rules, the ages of records, and their expiry.
    Expiry,
    /// The event log, and the cursors of webhooks.
    Events,
    /// The replacement of an image's record in one step.
    MovingTags,
    /// The drain of a host outlasts the loss of its lease.
    LastingDrains,
    /// The features of hosts, and the needs of sandboxes in their assignments.
    Needs,
    /// The sealed rows of domains and sandboxes: secrets, writes and transactions.
    Rows,
    /// Announced restarts of hosts, and the deletion of lost ones.
    Absences,
    /// Retention rules for a team.
    TeamRules,
    /// The replacement of dead store nodes. Only a node that has a time for it seeks agreement.
    Mending,
    /// The expiry of sleeping sandboxes, snapshots and templates.
    IdleExpiry,
    /// Reservations of teams that the store itself sums up.
    Reservations,
    /// Ages by the agreed time, the last use of each resting sandbox, and the changes of rules.
    LastUse,
}

impl Feature {
    /// All features of this release.
    pub const ALL: &[Feature] = &[
        // In the order of their introduction.
        Feature::Certificates,
        Feature::Splits,
        Feature::Import,
        Feature::Expiry,
        Feature::Events,
        Feature::MovingTags,
        Feature::LastingDrains,
        Feature::Needs,
        Feature::Rows,
        Feature::Absences,
        Feature::TeamRules,
        Feature::Mending,
        Feature::IdleExpiry,
        Feature::Reservations,
        Feature::LastUse,
    ];

    /// Returns the name in messages and files. It never changes.
    pub fn name(self) -> &'static str {
        match self {
            Feature::Certificates => "certificates",
            Feature::Splits => "splits",
            Feature::Import => "import",
            Feature::Expiry => "expiry",
            Feature::Events => "events",
            Feature::MovingTags => "moving-tags",
            Feature::LastingDrains => "lasting-drains",
            Feature::Needs => "needs",
            Feature::Rows => "rows",
            Feature::Absences => "absences",
            Feature::TeamRules => "team-rules",
            Feature::Mending => "mending",
            Feature::IdleExpiry => "idle-expiry",
            Feature::Reservations => "reservations",
            Feature::LastUse => "last-use",
        }
    }

    /// Returns the names of all features of this release.
    pub fn all_names() -> Vec<String> {
        Self::ALL.iter().map(|f| f.name().to_owned()).collect()
    }
}

/// Names this release. Builds between two releases have one version, and may differ in features.
pub fn describe_release() -> String {
    let (version, features) = (env!("CARGO_PKG_VERSION"), Feature::ALL.len());
    format!("{version} with {features} store features")
}
