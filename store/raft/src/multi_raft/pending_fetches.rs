//! Fetches from other members that are under way.
//!
//! `fetches` looks up here which group and purpose a result belongs to.

use std::collections::BTreeMap;

use tidepool_proto::GroupId;

use crate::ids::FetchId;

/// The purpose of a fetch, with its group.
#[derive(Clone, Copy)]
pub(crate) enum FetchPurpose {
    /// Bodies for appends that wait for them.
    Appends(GroupId),
    /// Pages or bodies of a raft snapshot.
    Snapshot(GroupId),
    /// The check of the leader's bodies before this node deletes its own.
    HandOver(GroupId),
}

impl FetchPurpose {
    pub(crate) fn group(self) -> GroupId {
        let (Self::Appends(group) | Self::Snapshot(group) | Self::HandOver(group)) = self;
        group
    }
}

#[derive(Default)]
pub(crate) struct PendingFetches {
    purposes: BTreeMap<FetchId, FetchPurpose>,
    last_id: FetchId,
}

impl PendingFetches {
    /// Registers a fetch and returns its id.
    pub(crate) fn add(&mut self, purpose: FetchPurpose) -> FetchId {
        self.last_id = self.last_id.next();
        self.purposes.insert(self.last_id, purpose);
        self.last_id
    }

    pub(crate) fn remove(&mut self, fetch: FetchId) -> Option<FetchPurpose> {
        self.purposes.remove(&fetch)
    }
}
