//! Tells if the cluster's automatic retention is about to thin out a restored sandbox. A backup has
//! no rules, so those that kept its checkpoints may be missing. `restore.rs` asks for each import.

use tidepool_store_client::operator::histories::count_automatic_removals;
use tidepool_store_client::{Client, SandboxRecord};

use crate::error::Result;
use crate::snapshot::SandboxEntry;

/// Returns the warning for a sandbox whose import has all rows and is not finished.
pub(crate) async fn warn_about_rules(
    store: &Client,
    operator: Option<&Client>,
    entry: &SandboxEntry,
) -> Result<Option<String>> {
    let upkeep = store.read_upkeep().await;
    if upkeep.is_ok_and(|report| report.status.automatic_rules == 0) {
        return Ok(None);
    }
    let checkpoints = store.manifests(entry.id).await?;
    let Some(record) = store
        .sandbox(entry.id)
        .await?
        .filter(|_| checkpoints.len() > 1)
    else {
        return Ok(None);
    };
    let finished = SandboxRecord {
        turns: entry.last_turn.0,
        last_turn: entry.last_turn,
        head: checkpoints.last().map(|(_, id, _)| *id),
        ..record
    };
    let effect = match operator {
        Some(operator) => match count_automatic_removals(operator, &finished).await? {
            0 => return Ok(None),
            count => format!("removes up to {count}"),
        },
        // Only operators may read the rules.
        None => "may remove some".to_owned(),
    };
    Ok(Some(format!(
        "an automatic retention rule of this cluster {effect} of its {} checkpoints; to keep them, \
         set a rule with `tidepool retention set`, run `tidepool sandbox rm --forget {}`, and \
         restore it from this backup again",
        checkpoints.len(),
        entry.name
    )))
}
