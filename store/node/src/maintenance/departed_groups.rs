//! Deletes the bodies of groups that have left this node.
//!
//! A leaving replica deletes its rows and log, but the bodies of all groups share the segment
//! files. When a group has left, after a split, and once after a start, this task walks all names.
//! The driver deletes the bodies, since it knows whether a group has come back. See
//! `docs/design/21-deleting-bodies.md`.
//!
//! `Node::start` spawns [`run`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::{ChunkName, GroupId};

use crate::context::NodeContext;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(5);
/// Number of names in a page.
const PAGE: usize = 1024;
/// Pause between two pages, which leaves time for requests.
const PAUSE: Duration = Duration::from_millis(5);

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut previous: Option<BTreeSet<GroupId>> = None;
    let mut previous_map = context.shard_map.get();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (present, map) = (list_groups(&context), context.shard_map.get());
        // A replica that gets a raft snapshot during a split never applies the release of chunks.
        let has_departed = previous.as_ref().is_none_or(|p| !p.is_subset(&present))
            || (map != previous_map && !map.is_splitting());
        // A node without groups has not heard from its cluster yet. A node with all groups has no
        // bodies to delete.
        if has_departed && !present.is_empty() && present.len() < context.shard_map.groups().len() {
            match delete_foreign_bodies(&context).await {
                Ok(0) => {}
                Ok(bodies) => tracing::info!(bodies, "deleted bodies of groups that left"),
                Err(e) => {
                    tracing::warn!(
                        error = %e,
                        "cannot delete bodies of groups that left, retrying"
                    );
                    continue;
                }
            }
        }
        (previous, previous_map) = (Some(present), map);
    }
}

fn list_groups(context: &NodeContext) -> BTreeSet<GroupId> {
    let statuses = context.driver.statuses();
    statuses.iter().map(|s| s.group).collect()
}

/// Deletes every body whose group is not on this node. Returns their number.
async fn delete_foreign_bodies(context: &Arc<NodeContext>) -> Result<u64, RequestError> {
    let mut deleted = 0;
    let mut after: Option<ChunkName> = None;
    loop {
        let page = context
            .run_blocking(move |context| Ok(context.bodies.store.page(after.as_ref(), PAGE)?))
            .await?;
        let Some((last, _)) = page.last() else {
            return Ok(deleted);
        };
        after = Some(*last);
        let present = list_groups(context);
        let mut foreign: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
        for (name, _) in page {
            let group = context.shard_map.of_chunk(&name);
            if !present.contains(&group) {
                foreign.entry(group).or_default().push(name);
            }
        }
        for (group, names) in foreign {
            deleted += context.driver.delete_orphans(group, names).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
