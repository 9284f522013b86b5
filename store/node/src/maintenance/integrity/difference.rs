//! Walks the chunks that some roots have beyond a whole checkpoint, for `guard`.
//!
//! Both sides descend one level at a time, and stop at the names that they share. So the cost is
//! that of the change, not that of the checkpoint.

use std::collections::HashSet;
use std::sync::Arc;

use tidepool_proto::{ChunkName, GcRound};

use super::lookup::{ANY_STAMP, find_chunks};
use super::recent_links::RecentLinks;
use crate::context::NodeContext;
use crate::request_error::RequestError;

pub(super) enum Difference {
    /// The walk ended at a missing chunk.
    Lacks(ChunkName),
    /// All chunks exist. These are not known to have the least stamp.
    Exists { unstamped: Vec<ChunkName> },
}

pub(super) async fn walk_difference(
    context: &Arc<NodeContext>,
    recent: &RecentLinks,
    mut new: Vec<ChunkName>,
    mut base: Vec<ChunkName>,
    least_stamp: GcRound,
) -> Result<Difference, RequestError> {
    let (mut in_new, mut in_base) = (HashSet::new(), HashSet::new());
    let mut unstamped = Vec::new();
    loop {
        base.retain(|name| in_base.insert(*name));
        new.retain(|name| in_new.insert(*name) && !in_base.contains(name));
        if new.is_empty() {
            unstamped.retain(|name| !in_base.contains(name));
            return Ok(Difference::Exists { unstamped });
        }
        base.retain(|name| !in_new.contains(name));
        let below_known = recent.resolve(&mut base);
        let (found, replaced) = tokio::try_join!(
            find_chunks(context, new, least_stamp),
            find_chunks(context, base, ANY_STAMP),
        )?;
        if let Some(name) = found.missing.first() {
            return Ok(Difference::Lacks(*name));
        }
        recent.insert(&found.links);
        unstamped.extend(found.unstamped);
        new = found.links.into_values().flatten().collect();
        base = below_known;
        base.extend(replaced.links.into_values().flatten());
    }
}
