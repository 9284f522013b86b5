//! Proposals and reads of the caller.
//!
//! [`MultiRaft::handle`] starts them here. Accepted calls wait in `PendingCalls` for their answer.

use prost::Message as _;
use tidepool_proto::GroupId;
use tidepool_store_state_machine::Command;

use super::MultiRaft;
use crate::api::{Action, Rejection};
use crate::disk::Disk;
use crate::ids::CallToken;

impl<D: Disk> MultiRaft<D> {
    pub(super) fn propose(&mut self, group: GroupId, token: CallToken, command: Command) {
        if let Err(why) = self.try_propose(group, token, command) {
            let result = Err(why);
            self.outputs.push(Action::Answer { token, result });
        }
    }

    fn try_propose(
        &mut self,
        group: GroupId,
        token: CallToken,
        mut command: Command,
    ) -> Result<(), Rejection> {
        if self.stalled() {
            return Err(self.explain_stall(group));
        }
        command.now_ms = self.now_ms;
        let leader = self.replicas.get(&group).and_then(|r| r.raft.leader());
        let replica = self.replicas.get_mut(&group);
        let Some(replica) = replica.filter(|r| r.raft.is_leader()) else {
            return Err(Rejection::NotLeader { group, leader });
        };
        replica
            .raft
            .propose(token, command.encode_to_vec())
            .map_err(|_| {
                Rejection::Again("the group is overloaded or is about to change its leader; retry")
            })?;
        self.calls.add_proposal(token, group);
        Ok(())
    }

    pub(super) fn start_read(&mut self, group: GroupId, token: CallToken) {
        let stalled = self.stalled();
        let result = match self.replicas.get_mut(&group) {
            None => Err(Rejection::NotLeader {
                group,
                leader: None,
            }),
            // The only voter needs no quorum.
            Some(r) if stalled && r.raft.is_only_voter() && r.raft.has_newest_state() => Ok(()),
            Some(_) if stalled => Err(self.explain_stall(group)),
            Some(replica) => {
                if replica.raft.start_read(token).is_ok() {
                    return self.calls.add_read(token, group);
                }
                let leader = replica.raft.leader();
                Err(Rejection::NotLeader { group, leader })
            }
        };
        self.outputs.push(Action::ReadReady { token, result });
    }

    /// Explains why a group cannot serve a call while a batch waits for disk space. If the group
    /// has other voters, one of them leads soon.
    fn explain_stall(&self, group: GroupId) -> Rejection {
        let replica = self.replicas.get(&group);
        if replica.is_some_and(|r| r.raft.is_only_voter()) {
            return Rejection::Full;
        }
        let leader = replica.and_then(|r| r.raft.leader());
        Rejection::NotLeader {
            group,
            leader: leader.filter(|node| *node != self.config.node),
        }
    }
}
