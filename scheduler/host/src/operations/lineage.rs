//! The ancestors of forks, to find the state that two sandboxes have in common. `fork.rs` records
//! them, and `merge.rs` finds its base with them.

use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, TurnNo};

use crate::error::{HostError, Result};
use crate::sandbox::Sandbox;
use crate::sandbox::record::ForkPoint;
use crate::store::transfer::Store;

/// The most ancestors that a fork remembers. Agents can make long chains of forks.
const MAX_LINEAGE: usize = 64;

/// Returns the lineage of a new fork that begins with a checkpoint of `parent`.
pub(crate) fn extend_lineage(parent: &Sandbox, turn: TurnNo) -> Vec<ForkPoint> {
    let sandbox = parent.id;
    let mut lineage = vec![ForkPoint { sandbox, turn }];
    lineage.extend(&parent.record.lineage);
    lineage.truncate(MAX_LINEAGE);
    lineage
}

/// Finds the newest state that two sandboxes have in common. Each list begins with the sandbox
/// itself.
fn find_common(one: &[ForkPoint], other: &[ForkPoint]) -> Option<ForkPoint> {
    one.iter().find_map(|a| {
        let b = other.iter().find(|b| b.sandbox == a.sandbox)?;
        let turn = a.turn.min(b.turn);
        Some(ForkPoint { turn, ..*a })
    })
}

/// Lists a sandbox, then its lineage. Its own turn is `u64::MAX`, so any fork point is older.
fn list_ancestors(sandbox: &Sandbox) -> Vec<ForkPoint> {
    let newest = ForkPoint {
        sandbox: sandbox.id,
        turn: TurnNo(u64::MAX),
    };
    [&[newest], &sandbox.record.lineage[..]].concat()
}

/// Finds the newest checkpoint whose files two sandboxes have in common.
pub(crate) async fn find_common_checkpoint(
    store: &Store,
    one: &Sandbox,
    other: &Sandbox,
) -> Result<(CheckpointId, Manifest)> {
    let common = find_common(&list_ancestors(one), &list_ancestors(other));
    let common = common.ok_or_else(|| {
        HostError::invalid(format!(
            "{} and {} have no checkpoint in common: neither is a fork of the other, and they \
             are not forks of one sandbox",
            one.record.name, other.record.name
        ))
    })?;
    // The first checkpoint of a fork has the same files, and may be kept for longer.
    for fork in [one, other] {
        if fork.record.lineage.first() == Some(&common)
            && let Ok(first) = store.resolve_checkpoint(fork.id, "@1").await
        {
            return Ok(first);
        }
    }
    let turn = format!("@{}", common.turn);
    let found = store.resolve_checkpoint(common.sandbox, &turn).await;
    found.map_err(|e| {
        e.context(format!(
            "the checkpoint that {} and {} have in common was removed, so they cannot be merged",
            one.record.name, other.record.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidepool_proto::SandboxId;

    fn points(list: &[(u8, u64)]) -> Vec<ForkPoint> {
        let point = |&(sandbox, turn): &(u8, u64)| ForkPoint {
            sandbox: SandboxId([sandbox; 16]),
            turn: TurnNo(turn),
        };
        list.iter().map(point).collect()
    }

    #[test]
    fn common_state_is_the_older_fork_point_of_the_nearest_common_ancestor() {
        const NOW: u64 = u64::MAX;
        let root = [(1, NOW)];
        let (early, late) = ([(2, NOW), (1, 3)], [(3, NOW), (1, 5)]);
        let grandchild = [(4, NOW), (3, 2), (1, 5)];
        for (one, other, common) in [
            (&root[..], &early[..], (1, 3)),
            (&early, &late, (1, 3)),
            (&late, &grandchild, (3, 2)),
            (&early, &grandchild, (1, 3)),
        ] {
            let (one, other) = (points(one), points(other));
            let common = Some(points(&[common])[0]);
            assert_eq!(find_common(&one, &other), common);
            assert_eq!(find_common(&other, &one), common);
        }
        assert_eq!(find_common(&points(&root), &points(&[(9, NOW)])), None);
    }
}
