//! Fetches of bodies and snapshot pages from other members.
//!
//! [`MultiRaft::handle`] passes the results here. `PendingAppends` and `SnapshotInstall` decide on
//! the next fetch, and the caller of the core executes it.

use raft::eraftpb::ConfState;
use tidepool_proto::{ChunkName, GroupId, NodeId};

use super::MultiRaft;
use super::pending_fetches::FetchPurpose;
use crate::api::{Action, BodyFetch, MultiRaftError};
use crate::disk::{Disk, DiskError};
use crate::ids::{FetchId, LogIndex};
use crate::members::Members as _;
use crate::page::Page;
use crate::replica::{AppendStep, InstallStep};

impl<D: Disk> MultiRaft<D> {
    pub(super) fn handle_bodies(
        &mut self,
        fetch: FetchId,
        gone: Vec<ChunkName>,
    ) -> Result<(), MultiRaftError> {
        let Some(purpose) = self.finish_fetch(fetch) else {
            return Ok(());
        };
        let group = purpose.group();
        if let Some(replica) = self.replicas.get_mut(&group) {
            match purpose {
                FetchPurpose::Appends(_) => replica.appends.handle_fetched(gone),
                FetchPurpose::Snapshot(_) => {
                    if let Some(install) = &mut replica.install {
                        install.handle_bodies(gone);
                    }
                }
                FetchPurpose::HandOver(_) => {}
            }
        }
        self.resume_fetches(group)
    }

    pub(super) fn handle_page(&mut self, fetch: FetchId, page: Page) -> Result<(), MultiRaftError> {
        let Some(FetchPurpose::Snapshot(group)) = self.finish_fetch(fetch) else {
            return Ok(());
        };
        let Some(replica) = self.replicas.get_mut(&group) else {
            return Ok(());
        };
        // An unwritten batch may still install the staged rows, so no page may replace them.
        if self.batch.is_some() {
            replica.install = None;
        }
        if let Some(install) = &mut replica.install
            && let Some(ops) = install.handle_page(page)
        {
            match self.disk.write(&ops, false) {
                Ok(()) => {}
                // The rows are not staged. The leader announces the snapshot again later.
                Err(DiskError::Full(_)) => replica.install = None,
                Err(e) => return Err(e.into()),
            }
        }
        self.resume_fetches(group)
    }

    pub(super) fn handle_failed_fetch(&mut self, fetch: FetchId) {
        let Some(purpose) = self.finish_fetch(fetch) else {
            return;
        };
        let Some(replica) = self.replicas.get_mut(&purpose.group()) else {
            return;
        };
        match purpose {
            FetchPurpose::Appends(_) => replica.appends.handle_failed_fetch(),
            FetchPurpose::Snapshot(_) => {
                if let Some(install) = &mut replica.install {
                    install.handle_failed_fetch();
                }
            }
            // The leader's next answer about the membership starts another.
            FetchPurpose::HandOver(_) => replica.hand_over = None,
        }
    }

    /// Lets raft process messages whose bodies have arrived, and fetches the missing pages and
    /// bodies.
    pub(super) fn resume_fetches(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        self.resume_appends(group)?;
        self.resume_install(group)
    }

    fn resume_appends(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        while let Some(replica) = self.replicas.get_mut(&group) {
            match replica.appends.next_step(&self.disk)? {
                AppendStep::Process(message) => replica.raft.step(*message),
                AppendStep::Fetch {
                    sender,
                    up_to,
                    names,
                } => {
                    let failed_fetches = replica.appends.failed_fetches;
                    let source = self.choose_source(group, sender, failed_fetches);
                    self.fetch_bodies(FetchPurpose::Appends(group), source, up_to, names);
                }
                AppendStep::Wait => break,
            }
        }
        Ok(())
    }

    fn resume_install(&mut self, group: GroupId) -> Result<(), MultiRaftError> {
        let Some(replica) = self.replicas.get_mut(&group) else {
            return Ok(());
        };
        // Raft would ignore the snapshot of an earlier leader, which may be gone for good.
        let term = replica.raft.term();
        replica.install.take_if(|install| install.term() < term);
        let Some(install) = &mut replica.install else {
            return Ok(());
        };
        let sender = install.sender;
        match install.next_step(&self.disk)? {
            InstallStep::Wait => {}
            InstallStep::Process(message) => {
                replica.install = None;
                replica.raft.step(*message);
            }
            InstallStep::FetchPage(request) => {
                let fetch = self.start_fetch(FetchPurpose::Snapshot(group));
                self.outputs.push(Action::FetchPage {
                    fetch,
                    source: sender,
                    request,
                });
            }
            InstallStep::FetchBodies(names) => {
                let (up_to, failed_fetches) = (install.index(), install.failed_fetches);
                let source = self.choose_source(group, sender, failed_fetches);
                self.fetch_bodies(FetchPurpose::Snapshot(group), source, up_to, names);
            }
        }
        Ok(())
    }

    fn fetch_bodies(
        &mut self,
        purpose: FetchPurpose,
        source: NodeId,
        up_to: LogIndex,
        names: Vec<ChunkName>,
    ) {
        let fetch = self.start_fetch(purpose);
        self.outputs.push(Action::FetchBodies(BodyFetch {
            fetch,
            source,
            group: purpose.group(),
            up_to,
            names,
        }));
    }

    pub(super) fn start_fetch(&mut self, purpose: FetchPurpose) -> FetchId {
        let fetch = self.fetches.add(purpose);
        if let Some(awaited) = self.awaited_fetch(purpose) {
            *awaited = Some(fetch);
        }
        fetch
    }

    /// Returns the purpose of an answered fetch, unless nothing waits for it any more: its snapshot
    /// was replaced by another, or its replica was deleted. Pages of two views must never be mixed.
    pub(super) fn finish_fetch(&mut self, fetch: FetchId) -> Option<FetchPurpose> {
        let purpose = self.fetches.remove(fetch)?;
        (*self.awaited_fetch(purpose)? == Some(fetch)).then_some(purpose)
    }

    /// Returns the field that holds the awaited fetch of this purpose.
    fn awaited_fetch(&mut self, purpose: FetchPurpose) -> Option<&mut Option<FetchId>> {
        let replica = self.replicas.get_mut(&purpose.group())?;
        Some(match purpose {
            FetchPurpose::Appends(_) => &mut replica.appends.fetch,
            FetchPurpose::Snapshot(_) => &mut replica.install.as_mut()?.fetch,
            FetchPurpose::HandOver(_) => &mut replica.hand_over.as_mut()?.fetch,
        })
    }

    fn choose_source(&self, group: GroupId, sender: NodeId, failed_fetches: usize) -> NodeId {
        match self.replicas.get(&group) {
            Some(r) => choose_source(r.raft.members(), self.config.node, sender, failed_fetches),
            None => sender,
        }
    }
}

/// Chooses the node to fetch bodies from: the sender of the message that names them, and after
/// failed fetches the other members in turn.
fn choose_source(members: &ConfState, me: NodeId, sender: NodeId, failed_fetches: usize) -> NodeId {
    let mut others: Vec<NodeId> = members
        .all_members()
        .filter(|node| ![me, sender].contains(node))
        .collect();
    others.sort_unstable();
    others.dedup();
    match failed_fetches % (others.len() + 1) {
        0 => sender,
        n => others[n - 1],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_the_sender_first_then_each_other_member() {
        let members = ConfState {
            voters: vec![3, 1, 2],
            learners: vec![4],
            ..ConfState::default()
        };
        let (me, sender) = (NodeId(2), NodeId(3));
        let sources = [0, 1, 2, 3, 4].map(|n| choose_source(&members, me, sender, n));
        assert_eq!(sources, [3, 1, 4, 3, 1].map(NodeId));
        // A new replica does not know its members yet.
        assert_eq!(choose_source(&ConfState::default(), me, sender, 7), sender);
    }
}
