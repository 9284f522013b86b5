//! The fallback of `assignments.rs` for sandboxes whose newest checkpoint cannot be restored.
//!
//! A host that fails hands the sandbox to the next one. When all have failed, the sandbox is
//! stranded: `sandbox show` says why, and the hosts try again now and then. A host that fails again
//! goes back to an older checkpoint, if the sandbox accepts that.

use std::collections::BTreeSet;

use tidepool_proto::api::{RestoreInfo, RestoreRequest};
use tidepool_proto::hosts::Assignment;
use tidepool_proto::{CheckpointId, ErrorKind, TurnNo};

use crate::cluster::Cluster;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, TurnState};

/// The most turns that a sandbox may lose.
const MAX_LOST_TURNS: u32 = 1000;
/// The most older checkpoints that are tried.
const MAX_TRIES: usize = 8;

impl Host {
    /// Falls back to older checkpoints, newest first, after a restore failed with `error`. Returns
    /// `error` if it may be transient, on this host's first try, or without `accept_older`.
    pub(crate) async fn restore_older(
        &self,
        cluster: &Cluster,
        sandbox: &Sandbox,
        state: &mut TurnState,
        assignment: &Assignment,
        error: HostError,
    ) -> Result<RestoreInfo> {
        // An unavailable store may answer at the next try.
        let is_lasting = matches!(error.kind, ErrorKind::Corruption | ErrorKind::Failed);
        let has_tried_before = assignment.refusals().any(|id| id == cluster.id.0);
        if !sandbox.record.accept_older || !is_lasting || !has_tried_before {
            return Err(error);
        }
        for checkpoint in self.list_older_checkpoints(sandbox).await? {
            let older = RestoreRequest {
                checkpoint: Some(checkpoint.to_string()),
                ..RestoreRequest::default()
            };
            let report = Reporter::new(|_| {});
            let restored = self.restore_dead(sandbox, state, &older, &report).await;
            match restored {
                Err(e) => {
                    let name = &sandbox.record.name;
                    tracing::warn!(sandbox = %name, %checkpoint, error = %e, "cannot restore an older checkpoint");
                }
                restored => return restored,
            }
        }
        Err(error)
    }

    /// Lists the checkpoints that a sandbox had before its newest one, newest first.
    async fn list_older_checkpoints(&self, sandbox: &Sandbox) -> Result<Vec<CheckpointId>> {
        let client = &self.store.client;
        let Some(known) = client.sandbox(sandbox.id).await? else {
            return Ok(Vec::new());
        };
        let from = known.last_turn.0.saturating_sub(MAX_LOST_TURNS.into()) + 1;
        let turns = client.turns(sandbox.id, TurnNo(from), MAX_LOST_TURNS);
        let turns = turns.await?.into_iter().rev();
        let history: Vec<CheckpointId> = turns
            .map(|turn| Ok(self.store.open_turn(&turn)?.checkpoint))
            .collect::<Result<_>>()?;
        let existing = client.manifests(sandbox.id).await?;
        let existing: BTreeSet<CheckpointId> = existing.into_iter().map(|(_, id, _)| id).collect();
        let ancestors = list_ancestors(&history).into_iter();
        Ok(ancestors
            .filter(|id| existing.contains(id))
            .take(MAX_TRIES)
            .collect())
    }
}

/// Lists the checkpoints that led to the newest one, the latest first. `history` has the checkpoint
/// of each turn, the newest first.
fn list_ancestors(history: &[CheckpointId]) -> Vec<CheckpointId> {
    let mut ancestors = Vec::new();
    let mut rest = history;
    while let Some(id) = rest.first() {
        ancestors.push(*id);
        // A rollback repeats a checkpoint. Those in between led to a state that was given up.
        let made_at = rest.iter().rposition(|other| other == id).unwrap_or(0);
        rest = &rest[made_at + 1..];
    }
    // Leave out the newest checkpoint itself.
    ancestors.split_off(ancestors.len().min(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_that_were_given_up_are_no_ancestors() {
        let history = |ids: &[u8]| -> Vec<CheckpointId> {
            ids.iter().map(|id| CheckpointId([*id; 32])).collect()
        };
        let ancestors = |ids: &[u8]| list_ancestors(&history(ids));
        assert_eq!(ancestors(&[3, 2, 2, 1]), history(&[2, 1]));
        // Checkpoint 4 was made after a rollback from 3 to 1.
        assert_eq!(ancestors(&[4, 1, 3, 2, 1]), history(&[1]));
        assert_eq!(ancestors(&[]), []);
    }
}
