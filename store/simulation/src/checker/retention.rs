//! [`RetentionCheck`]: judges each deletion of automatic retention by the state in which it is
//! applied, however old the decision behind it is.
//!
//! The reference of each group passes every applied command here.

use std::collections::BTreeSet;

use tidepool_proto::SandboxId;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::retention::decode_labels;
use tidepool_store_state_machine::{ManifestRow, SandboxState, Write, op};

use super::Stats;
use crate::disk::Replica;

/// The automatic rule keeps this many checkpoints.
pub(crate) const KEEP_LAST: u32 = 2;
/// The rule does not apply to a sandbox with this label.
pub(crate) const EXEMPT_LABEL: &str = "exempt";

#[derive(Default)]
pub(super) struct RetentionCheck {
    /// The keys of the turns that have expired.
    pub(super) expired_turns: BTreeSet<Vec<u8>>,
    /// Sandboxes without a turn or a new epoch since their stop.
    stopped: BTreeSet<Vec<u8>>,
}

impl RetentionCheck {
    /// Checks a command that is about to make these writes to `before`.
    pub(super) fn check_command(
        &mut self,
        before: &Replica,
        command: &op::Op,
        writes: &[Write],
        stats: &mut Stats,
    ) -> Result<(), String> {
        match command {
            _ if writes.is_empty() => {}
            op::Op::MarkStopped(c) => drop(self.stopped.insert(c.sandbox.to_vec())),
            op::Op::Commit(c) => drop(self.stopped.remove(&c.sandbox[..])),
            op::Op::AcquireSandbox(c) => drop(self.stopped.remove(&c.id[..])),
            op::Op::RemoveCheckpoints(c) if c.turns.is_some() => {
                stats.retained += 1;
                let id = check_rule_applies(before, &c.sandbox)?;
                let living = list_checkpoints(before, &id);
                let mut newest = living.iter().rev().take(KEEP_LAST as usize);
                let removed = c.checkpoints.as_chunks::<32>().0;
                if let Some((turn, _)) = newest.find(|(_, id)| removed.contains(id)) {
                    return Err(format!(
                        "retention removes the checkpoint of turn {turn} of {id}, one of the newest"
                    ));
                }
            }
            op::Op::ExpireTurns(c) => {
                let id = check_rule_applies(before, &c.sandbox)?;
                self.check_expired_turns(before, &id, writes, stats)?;
            }
            op::Op::ExpireSandbox(c) => {
                stats.expired_sandboxes += 1;
                let id = check_rule_applies(before, &c.sandbox)?;
                let kept = keys::of_sandbox(Table::Keep, &id);
                if !self.stopped.contains(&id.0[..]) || before.rows_with_prefix(&kept).count() > 0 {
                    return Err(format!("sandbox {id} expires, but has run or is kept"));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_expired_turns(
        &mut self,
        before: &Replica,
        id: &SandboxId,
        writes: &[Write],
        stats: &mut Stats,
    ) -> Result<(), String> {
        let row = before.rows.get(&keys::sandbox(id));
        let sandbox = row.and_then(|row| SandboxState::decode(row).ok());
        let mut needed: Vec<u64> = list_checkpoints(before, id).iter().map(|c| c.0).collect();
        needed.extend(sandbox.map(|sandbox| sandbox.last_turn.0));
        for write in writes {
            if let Write::Delete { key } = write
                && key[0] == Table::Turn as u8
            {
                stats.expired_turns += 1;
                if let Some(turn) = keys::turn_of(key).filter(|turn| needed.contains(&turn.0)) {
                    return Err(format!("turn {turn} of {id} expires, but is needed"));
                }
                self.expired_turns.insert(key.clone());
            }
        }
        Ok(())
    }
}

fn check_rule_applies(state: &Replica, sandbox: &[u8]) -> Result<SandboxId, String> {
    let id = SandboxId(sandbox.try_into().map_err(|_| "a sandbox id is invalid")?);
    let row = state.rows.get(&keys::labels(&id));
    let labels = decode_labels(row.map_or(&[], Vec::as_slice)).map_err(|e| e.to_string())?;
    if labels.contains_key(EXEMPT_LABEL) {
        return Err(format!("retention deletes from {id}, which is exempt"));
    }
    Ok(id)
}

/// Lists the turns and ids of the checkpoints that exist, oldest first.
fn list_checkpoints(state: &Replica, id: &SandboxId) -> Vec<(u64, [u8; 32])> {
    let prefix = keys::of_sandbox(Table::Manifest, id);
    let living = state.rows_with_prefix(&prefix).filter_map(|(key, row)| {
        let row = ManifestRow::decode(row)
            .ok()
            .filter(|row| row.removed.is_none())?;
        Some((keys::turn_of(key)?.0, row.id.0))
    });
    living.collect()
}
