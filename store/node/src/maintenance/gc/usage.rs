//! Tells whose roots a collection follows, and adds up the bytes that each owner reaches first.
//! `pages.rs` names the owners, and `marker.rs` counts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tidepool_proto::api::space::{UsageKind, UsageRow};
use tidepool_proto::api::{LAYER_PREFIX, unqualify_image_name};
use tidepool_proto::teams::{BUILD_CACHE_PREFIX, find_image_team, find_team};
use tidepool_proto::volume::find_volume_name;
use tidepool_proto::wire::response::RootOwner;

/// The report of a collection has at most 64 KiB.
const MAX_ROWS: usize = 500;
/// Stands for the teams of all further rows.
const OTHER_TEAMS: &str = "*";

/// The owner of roots. Owners are followed in their order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) kind: UsageKind,
    pub(super) team: Option<String>,
}

impl Owner {
    pub(super) const REMOVED: Self = Self {
        kind: UsageKind::Removed,
        team: None,
    };

    /// The table of images also holds layers, the build cache and volumes.
    pub(super) fn of_image_row(key: &str) -> Self {
        let name = unqualify_image_name(key);
        let (kind, team) = match find_volume_name(key) {
            Some(volume) => (UsageKind::Volumes, find_team(volume)),
            None if name.starts_with(LAYER_PREFIX) => (UsageKind::Layers, None),
            None if name.starts_with(BUILD_CACHE_PREFIX) => {
                (UsageKind::BuildCache, find_image_team(name))
            }
            None => (UsageKind::Images, find_team(name)),
        };
        let team = team.map(String::from);
        Self { kind, team }
    }

    /// Notes that this owner has `names` further roots.
    pub(super) fn append_to(&self, owners: &mut Vec<RootOwner>, names: u32) {
        let (kind, team) = (self.kind as u32, self.team.as_deref().unwrap_or(""));
        match owners.last_mut() {
            Some(last) if last.kind == kind && last.team == team => last.names += names,
            _ => owners.push(RootOwner {
                kind,
                team: team.to_owned(),
                names,
            }),
        }
    }

    /// Returns `None` for a kind of a later release.
    pub(super) fn from_message(message: &RootOwner) -> Option<Self> {
        Some(Self {
            kind: *UsageKind::ALL.get(message.kind as usize)?,
            team: Some(message.team.clone()).filter(|team| !team.is_empty()),
        })
    }
}

/// The bytes of each owner.
#[derive(Default)]
pub(super) struct Tally {
    bytes: BTreeMap<Owner, u64>,
    /// A node of a later release has named an unknown kind of owner.
    pub(super) is_incomplete: bool,
}

impl Tally {
    pub(super) fn add(&mut self, owner: Owner, bytes: u64) {
        *self.bytes.entry(owner).or_default() += bytes;
    }

    /// Lists the rows, the largest first. Returns `None` if they would be wrong.
    pub(super) fn into_rows(self) -> Option<Vec<UsageRow>> {
        let mut all = Vec::from_iter(self.bytes.into_iter().filter(|(_, bytes)| *bytes > 0));
        all.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let mut others = Self::default();
        for (Owner { kind, .. }, bytes) in all.split_off(all.len().min(MAX_ROWS)) {
            let team = Some(OTHER_TEAMS.to_owned());
            others.add(Owner { kind, team }, bytes);
        }
        let rows = all.into_iter().chain(others.bytes);
        let rows = rows.map(|(Owner { kind, team }, bytes)| UsageRow { kind, team, bytes });
        (!self.is_incomplete).then(|| rows.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_many_teams_keep_their_sum_and_fit_into_a_report() {
        let mut tally = Tally::default();
        for (n, kind) in (1..=5000).zip(UsageKind::ALL.into_iter().cycle()) {
            let team = Some(format!("t{n:023}"));
            tally.add(Owner { kind, team }, n << 32);
        }
        let rows = tally.into_rows().unwrap();
        assert_eq!(
            rows.iter().map(|row| row.bytes >> 32).sum::<u64>(),
            5000 * 5001 / 2
        );
        assert!(serde_json::to_vec(&rows).unwrap().len() < 60 << 10);
    }
}
