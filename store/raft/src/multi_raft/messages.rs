//! Envelopes from other members.
//!
//! [`MultiRaft::handle`] passes them here. Appends with entries and snapshots first wait for chunk
//! contents (*bodies*, unrelated to an envelope's [`Body`]); other raft messages do not wait.

use raft::eraftpb::{Message, MessageType};
use tidepool_proto::{GroupId, NodeId};

use super::MultiRaft;
use super::membership::is_from_leader;
use crate::api::MultiRaftError;
use crate::disk::Disk;
use crate::envelope::{Body, Envelope};
use crate::ids::LogIndex;
use crate::replica::SnapshotInstall;

impl<D: Disk> MultiRaft<D> {
    pub(super) fn handle_envelope(
        &mut self,
        from: NodeId,
        envelope: Envelope,
    ) -> Result<(), MultiRaftError> {
        if envelope.body == Body::NoRoom {
            self.capacity.mark_full(from, self.ticks);
            return Ok(());
        }
        // Raft cannot process messages while a batch waits for disk space. Members resend them.
        if self.stalled() || from == self.config.node {
            return Ok(());
        }
        let group = GroupId(envelope.group);
        match envelope.body {
            Body::Raft(message) => self.handle_raft_message(from, group, *message),
            // The sender asks whether it is still a member.
            Body::Member { last } => {
                self.answer_membership(from, group, LogIndex(last));
                Ok(())
            }
            Body::NotMember { index } => self.handle_removal(from, group, LogIndex(index)),
            Body::NoRoom => Ok(()),
        }
    }

    fn handle_raft_message(
        &mut self,
        from: NodeId,
        group: GroupId,
        message: Message,
    ) -> Result<(), MultiRaftError> {
        if message.from != from.0 || message.to != self.config.node.0 {
            return Ok(());
        }
        if group == GroupId::META {
            self.meta_contact.note_received(&message);
        }
        let is_from_leader = is_from_leader(&message);
        let asks_for_vote = matches!(
            message.msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        match self.replicas.contains_key(&group) {
            false if is_from_leader => self.create_replica(group)?,
            false if asks_for_vote => self.create_first_replica(group)?,
            _ => {}
        }
        let Some(replica) = self.replicas.get_mut(&group) else {
            return Ok(());
        };
        // Only a leader resets the count: others answer a removed replica's vote requests forever.
        if is_from_leader {
            replica.ticks_without_leader = 0;
            replica.hand_over = None;
        }
        match message.msg_type() {
            // Others may count on the log that a recreated replica has forgotten. A removed
            // replica with its log does vote, because the others may need it.
            _ if asks_for_vote && replica.raft.has_forgotten_log() => return Ok(()),
            MessageType::MsgAppend if !message.entries.is_empty() => {
                replica.appends.push(from, message);
            }
            MessageType::MsgSnapshot => {
                let term = message.term;
                let is_repeated = replica
                    .install
                    .as_ref()
                    .is_some_and(|install| install.is_repeated_by(from, term));
                if term >= replica.raft.term() && !is_repeated {
                    replica.install = Some(SnapshotInstall::new(group, from, message));
                }
            }
            MessageType::MsgHeartbeat => {
                replica.raft.check_heartbeat(&message)?;
                replica.raft.step(message);
            }
            _ => replica.raft.step(message),
        }
        self.resume_fetches(group)
    }
}
