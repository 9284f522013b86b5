//! Keeps a leader's log for the members that install a raft snapshot.
//!
//! Such a member needs all entries after its snapshot. Without them it would get another snapshot,
//! and on a large and busy shard it would never catch up. `RaftGroup` asks here before it compacts.

use std::collections::BTreeMap;

use raft::{Progress, ProgressState, ProgressTracker};
use tidepool_proto::NodeId;

use crate::ids::LogIndex;

/// Ticks after which a silent member loses its hold.
const SILENT_TICKS: u32 = 300;

/// The need of one member.
struct Hold {
    /// The member needs the entries after this one.
    after: LogIndex,
    silent_ticks: u32,
}

#[derive(Default)]
pub(super) struct LogHolds(BTreeMap<NodeId, Hold>);

impl LogHolds {
    /// Follows the progress of the members. A member that has reached `near` needs no hold.
    pub(super) fn update(&mut self, members: &ProgressTracker, near: LogIndex) {
        self.0.retain(|node, hold| {
            members.get(node.0).is_some_and(|progress| {
                hold.after = hold.after.max(LogIndex(progress.matched));
                LogIndex(progress.matched) < near && hold.silent_ticks < SILENT_TICKS
            })
        });
        let installs = |p: &Progress| p.state == ProgressState::Snapshot && p.recent_active;
        for (node, progress) in members.iter().filter(|(_, p)| installs(p)) {
            // The first announcement counts: a member that is fetching ignores the later ones.
            self.0.entry(NodeId(*node)).or_insert(Hold {
                after: LogIndex(progress.pending_snapshot),
                silent_ticks: 0,
            });
        }
    }

    pub(super) fn tick(&mut self, members: &ProgressTracker) {
        for (node, hold) in &mut self.0 {
            let is_active = members.get(node.0).is_some_and(|p| p.recent_active);
            hold.silent_ticks = if is_active { 0 } else { hold.silent_ticks + 1 };
        }
    }

    /// Returns the last entry that no member needs, if any member holds the log.
    pub(super) fn limit(&self) -> Option<LogIndex> {
        self.0.values().map(|hold| hold.after).min()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
