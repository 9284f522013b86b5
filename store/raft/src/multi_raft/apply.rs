//! Applies committed entries, then answers their proposals, compacts logs and deletes swept bodies.
//!
//! [`MultiRaft::process_ready`] calls these steps, each after it has written a batch.

use prost::Message as _;
use tidepool_proto::{ChunkName, ErrorKind, GroupId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};
use tidepool_store_state_machine::{Command, GroupKind, Outcome, Refusal, Reply, apply};

use super::MultiRaft;
use super::batch::{AfterWrite, AppliedEntries, Batch};
use crate::api::{MultiRaftError, Rejection};
use crate::disk::{Disk, DiskOp};
use crate::replica::{Committed, Replica, SyncNeed};
use crate::state_view::StateView;

impl<D: Disk> MultiRaft<D> {
    /// Applies the committed entries of all groups. Their effects become the next batch.
    pub(super) fn apply_committed(&mut self) -> Result<(), MultiRaftError> {
        let mut ops = Vec::new();
        let mut applied = AppliedEntries::default();
        for (group, replica) in &mut self.replicas {
            let committed = replica.raft.handle_written(self.written)?;
            let Some(index) = committed.last().map(Committed::index) else {
                continue;
            };
            let view = StateView::new(&self.disk, *group);
            apply_entries(view, replica, committed, &mut ops, &mut applied)?;
            ops.push(DiskOp::Applied {
                group: *group,
                index,
            });
            applied.indexes.push((*group, index));
        }
        if !ops.is_empty() {
            // No sync: after a crash the entries are still in the log and are applied again.
            self.batch = Some(Batch {
                ops,
                sync: SyncNeed::None,
                next: AfterWrite::FinishApplied(applied),
            });
        }
        Ok(())
    }

    /// Finishes entries whose effects are written.
    pub(super) fn finish_applied(&mut self, applied: AppliedEntries) -> Result<(), MultiRaftError> {
        let mut ops = Vec::new();
        for (group, index) in applied.indexes {
            let Some(replica) = self.replicas.get_mut(&group) else {
                continue;
            };
            replica.raft.handle_applied(index);
            if let Some(compaction) = replica.raft.compact_log() {
                ops.push(DiskOp::DropEntries {
                    group,
                    from: compaction.from,
                    to: compaction.last.index.next(),
                });
                ops.push(DiskOp::Compacted {
                    group,
                    last: compaction.last,
                });
            }
        }
        for (token, result) in applied.answers {
            let result = result.map_err(Rejection::from);
            self.calls.answer_proposal(token, result, &mut self.outputs);
        }
        if !ops.is_empty() {
            self.batch = Some(Batch {
                ops,
                sync: SyncNeed::None,
                next: AfterWrite::Nothing,
            });
        }
        self.delete_swept_bodies(applied.swept)
    }

    fn delete_swept_bodies(
        &mut self,
        swept: Vec<(GroupId, Vec<ChunkName>)>,
    ) -> Result<(), MultiRaftError> {
        for (group, names) in swept {
            let deletable = match is_armed(Bug::SweepNamed) {
                true => names,
                false => self.find_deletable_bodies(group, &names),
            };
            self.disk.delete_bodies(group, &deletable)?;
        }
        Ok(())
    }
}

/// Applies the entries of one group: adds their writes to `ops` and their results to `applied`.
fn apply_entries<D: Disk>(
    mut view: StateView<'_, D>,
    replica: &Replica,
    entries: Vec<Committed>,
    ops: &mut Vec<DiskOp>,
    applied: &mut AppliedEntries,
) -> Result<(), MultiRaftError> {
    let group = view.group();
    for entry in entries {
        let (index, data, token) = match entry {
            Committed::Empty { .. } => continue,
            Committed::Members { members, .. } => {
                let conf = members;
                ops.push(DiskOp::Conf { group, conf });
                continue;
            }
            Committed::Command { index, data, token } => (index, data, token),
        };
        let outcome = run_command(group, &view, &data);
        if let Some(e) = view.failure() {
            return Err(e.into());
        }
        // Other members apply this command. A replica that refuses it alone would diverge.
        if let Err(refusal) = &outcome.result
            && refusal.kind == ErrorKind::Corruption
            && !replica.raft.is_only_voter()
        {
            return Err(MultiRaftError::Damaged {
                group,
                what: format!("cannot apply log entry {index}: {refusal}"),
            });
        }
        view.write(outcome.writes, ops);
        if let Ok(Reply::Swept { names, .. }) = &outcome.result {
            applied.swept.push((group, names.clone()));
        }
        if let Some(token) = token {
            applied.answers.push((token, outcome.result));
        }
    }
    Ok(())
}

fn run_command<D: Disk>(group: GroupId, view: &StateView<'_, D>, data: &[u8]) -> Outcome {
    match Command::decode(data) {
        Ok(command) => apply(GroupKind::of(group), view, &command),
        Err(e) => Outcome {
            result: Err(Refusal::new(
                ErrorKind::Corruption,
                format!("the entry is not a valid command: {e}"),
            )),
            writes: Vec::new(),
        },
    }
}
