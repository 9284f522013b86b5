//! Persists the new log entries of all groups together, in one batch.
//!
//! The caller syncs the batch in the background, and only the messages and entries that depend on
//! the batch wait for that. See `docs/design/14-write-batches.md`.

use raft::eraftpb::Message;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};

use super::MultiRaft;
use super::batch::{AfterWrite, Batch};
use crate::api::{Action, MultiRaftError, Rejection};
use crate::disk::{Disk, DiskError, DiskOp};
use crate::envelope::Body;
use crate::ids::{LogIndex, LogPosition};
use crate::replica::{Persist, SyncNeed};

impl<D: Disk> MultiRaft<D> {
    /// Collects the next batch and queues the messages that may leave before it is written. This is
    /// optional: it saves latency if the caller polls actions before [`MultiRaft::process_ready`].
    pub fn prepare_batch(&mut self) {
        if self.batch.is_none() {
            self.batch = self.collect_batch();
        }
        self.outputs.flush_envelopes();
    }

    /// Persists and applies until nothing is ready, or until the disk is full
    /// ([`MultiRaft::stalled`]). Then poll the actions. Do not use the core after an error.
    pub fn process_ready(&mut self) -> Result<(), MultiRaftError> {
        while let Some(batch) = self.batch.take().or_else(|| self.collect_batch()) {
            if !batch.ops.is_empty() {
                let sync = batch.sync == SyncNeed::Blocking && !is_armed(Bug::AckBeforeFsync);
                match self.disk.write(&batch.ops, sync) {
                    Ok(()) => self.capacity.set_stalled(false),
                    Err(DiskError::Full(_)) => {
                        self.capacity.set_stalled(true);
                        self.batch = Some(batch);
                        break;
                    }
                    Err(e) => return Err(e.into()),
                }
            }
            self.count_written(batch.sync);
            match batch.next {
                AfterWrite::Apply => {
                    self.apply_committed()?;
                    self.release_synced();
                }
                AfterWrite::FinishApplied(applied) => self.finish_applied(applied)?,
                AfterWrite::Nothing => {}
            }
        }
        self.settle_calls();
        self.outputs.flush_envelopes();
        Ok(())
    }

    /// Numbers a written batch, and asks for its sync.
    fn count_written(&mut self, sync: SyncNeed) {
        if sync == SyncNeed::None {
            return;
        }
        self.written = self.written.next();
        if sync == SyncNeed::Blocking || is_armed(Bug::AckBeforeFsync) {
            self.durable = self.written;
        } else {
            self.outputs.push(Action::Sync(self.written));
        }
    }

    /// Tells raft of the batches that have become durable, and sends the messages that waited.
    fn release_synced(&mut self) {
        let mut messages = Vec::new();
        for (group, replica) in &mut self.replicas {
            let released = replica.raft.handle_synced(self.durable);
            messages.extend(released.into_iter().map(|message| (*group, message)));
        }
        for (group, message) in messages {
            self.send_raft_message(group, message);
        }
    }

    pub(super) fn send_raft_message(&mut self, group: GroupId, mut message: Message) {
        if group == GroupId::META {
            self.meta_contact.annotate(&mut message);
        }
        let to = NodeId(message.to);
        self.outputs.send(to, group, Body::Raft(Box::new(message)));
    }

    /// Collects the changes to persist in all groups, and queues messages that need not wait.
    fn collect_batch(&mut self) -> Option<Batch> {
        self.release_synced();
        let mut ops = Vec::new();
        let mut any_ready = false;
        let mut sync = SyncNeed::None;
        let mut messages = Vec::new();
        for (group, replica) in &mut self.replicas {
            let last_index = replica.raft.last_index();
            let Some(mut persist) = replica.raft.take_ready() else {
                continue;
            };
            any_ready = true;
            sync = sync.max(persist.sync);
            let now = std::mem::take(&mut persist.messages);
            messages.extend(now.into_iter().map(|m| (*group, m)));
            push_log_ops(*group, last_index, persist, &mut ops);
        }
        for (group, message) in messages {
            self.send_raft_message(group, message);
        }
        any_ready.then_some(Batch {
            ops,
            sync,
            next: AfterWrite::Apply,
        })
    }

    /// Answers finished reads, rejects calls that this node can no longer decide, and reports
    /// changes of leaders and members.
    fn settle_calls(&mut self) {
        let why = Rejection::Again("the leader of the group changed; retry");
        let mut changed = Vec::new();
        for (group, replica) in &mut self.replicas {
            let reads = replica.raft.take_finished_reads();
            for token in reads.ready {
                self.calls.answer_read(token, Ok(()), &mut self.outputs);
            }
            for token in reads.lost {
                let result = Err(why.clone());
                self.calls.answer_read(token, result, &mut self.outputs);
            }
            // The next leader may still commit these proposals. Commands are safe to repeat.
            if !replica.raft.is_leader() {
                self.calls.reject_proposals(*group, &why, &mut self.outputs);
            }
            if replica.take_status_change() {
                changed.push(*group);
            }
        }
        for group in changed {
            self.outputs.push(Action::Changed { group });
        }
    }
}

/// Adds the writes that persist a group's new entries. `last_index` is the end of its old log.
fn push_log_ops(group: GroupId, last_index: LogIndex, persist: Persist, ops: &mut Vec<DiskOp>) {
    if let Some(snapshot) = persist.installed {
        let last = LogPosition {
            index: LogIndex(snapshot.index),
            term: snapshot.term,
        };
        let conf = snapshot.conf_state.unwrap_or_default();
        ops.extend([
            DiskOp::Install { group },
            DiskOp::DropEntries {
                group,
                from: LogIndex::ZERO,
                to: last_index.next(),
            },
            DiskOp::Compacted { group, last },
            DiskOp::Applied {
                group,
                index: last.index,
            },
            DiskOp::Conf { group, conf },
        ]);
    }
    // The new entries may replace a conflicting suffix that was longer.
    if let Some(end) = persist.entries.last().map(|entry| LogIndex(entry.index))
        && last_index > end
        && !is_armed(Bug::ForgetTruncation)
    {
        ops.push(DiskOp::DropEntries {
            group,
            from: end.next(),
            to: last_index.next(),
        });
    }
    for entry in persist.entries {
        ops.push(DiskOp::Entry { group, entry });
    }
    if let Some(hard) = persist.hard {
        ops.push(DiskOp::Hard { group, hard });
    }
}
