//! One group's replica on this node.
//!
//! `MultiRaft` keeps one [`Replica`] for each group: raft itself, the appends that wait for bodies,
//! and the snapshot that is being installed.

mod log;
mod log_holds;
mod pending_appends;
mod raft_group;
mod snapshot_install;

use raft::eraftpb::ConfState;
use tidepool_proto::NodeId;

use crate::api::MultiRaftError;
use crate::disk::LoadedLog;
use crate::ids::{FetchId, LogIndex};

pub(crate) use pending_appends::{AppendStep, PendingAppends, find_brought_bodies};
pub use raft_group::LogBounds;
pub(crate) use raft_group::{Committed, GroupConfig, Persist, RaftGroup, SyncNeed};
pub(crate) use snapshot_install::{InstallStep, SnapshotInstall};

pub(crate) struct Replica {
    pub(crate) raft: RaftGroup,
    pub(crate) appends: PendingAppends,
    pub(crate) install: Option<SnapshotInstall>,
    /// Ticks since a leader was last heard.
    pub(crate) ticks_without_leader: u32,
    pub(crate) hand_over: Option<HandOver>,
    reported: ReportedStatus,
}

/// A replica that is no member any more gives the leader the bodies that the leader cannot read.
pub(crate) struct HandOver {
    pub(crate) leader: NodeId,
    /// `None` once the leader has them all.
    pub(crate) fetch: Option<FetchId>,
}

/// The status that the caller was last told of by [`crate::Action::Changed`].
#[derive(Default)]
struct ReportedStatus {
    leader: Option<NodeId>,
    can_serve: bool,
    members: ConfState,
}

impl Replica {
    pub(crate) fn open(
        config: GroupConfig,
        log: LoadedLog,
        logger: &slog::Logger,
    ) -> Result<Self, MultiRaftError> {
        Ok(Self {
            raft: RaftGroup::new(config, log, logger)?,
            appends: PendingAppends::default(),
            install: None,
            ticks_without_leader: 0,
            hand_over: None,
            reported: ReportedStatus::default(),
        })
    }

    /// Whether staged rows may still become the state.
    pub(crate) fn is_installing(&self) -> bool {
        self.install.is_some() || self.raft.has_unwritten_snapshot()
    }

    pub(crate) fn tick(&mut self) {
        self.raft.tick();
        self.appends.tick();
        if let Some(install) = &mut self.install {
            install.tick();
            // The replica has caught up through its log meanwhile.
            if install.index() > LogIndex::ZERO && install.index() <= self.raft.commit() {
                self.install = None;
            }
        }
    }

    /// Returns whether the leader, the members or `can_serve` changed since the last call.
    pub(crate) fn take_status_change(&mut self) -> bool {
        let (leader, can_serve) = (self.raft.leader(), self.raft.can_serve());
        let old = &self.reported;
        if (old.leader, old.can_serve) == (leader, can_serve) && old.members == *self.raft.members()
        {
            return false;
        }
        self.reported = ReportedStatus {
            leader,
            can_serve,
            members: self.raft.members().clone(),
        };
        true
    }
}
