//! Finds the ancestors and the forks of a sandbox. The API calls this.
//!
//! Lineages are sealed, so the store cannot index them. The host searches those in its registry.

use std::collections::HashMap;
use std::sync::Arc;

use tidepool_proto::SandboxId;
use tidepool_proto::api::overview::{ForkRange, Relative, Relatives};
use tidepool_proto::teams::is_visible;

use crate::error::Result;
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::sandbox::Sandbox;
use crate::sandbox::record::ForkPoint;

const DEFAULT_FORKS: u32 = 25;
const MAX_FORKS: u32 = 200;

pub(crate) async fn list_relatives(
    host: &Host,
    team: Option<&str>,
    which: &SandboxRef,
    range: &ForkRange,
) -> Result<Relatives> {
    let sandbox = host.sandboxes.look_up(which).await?;
    host.sandboxes.learn_all_if_due().await?;
    let mut forks: HashMap<SandboxId, Vec<Arc<Sandbox>>> = HashMap::new();
    let is_seen = |relative: &Arc<Sandbox>| is_visible(team, &relative.record.name);
    for fork in host.sandboxes.list().into_iter().filter(is_seen) {
        if let Some(parent) = find_parent(host, &fork) {
            forks.entry(parent.sandbox).or_default().push(fork);
        }
    }
    let describe = |relative: &Arc<Sandbox>| Relative {
        id: relative.id,
        name: relative.record.name.clone(),
        created_ms: relative.record.created_ms,
        forked_at: find_parent(host, relative).map(|parent| parent.turn),
        forks: forks.get(&relative.id).map_or(0, Vec::len) as u64,
    };
    let lineage = sandbox.record.lineage.iter().rev();
    let ancestors = lineage.filter_map(|point| host.sandboxes.get(point.sandbox).filter(is_seen));
    let own = forks.get(&sandbox.id).into_iter().flatten();
    let page = own
        .skip(range.skip.unwrap_or(0) as usize)
        .take(range.limit.unwrap_or(DEFAULT_FORKS).min(MAX_FORKS) as usize);
    Ok(Relatives {
        ancestors: ancestors.map(|ancestor| describe(&ancestor)).collect(),
        sandbox: describe(&sandbox),
        forks: page.map(describe).collect(),
    })
}

/// Finds the nearest ancestor that still exists.
fn find_parent(host: &Host, fork: &Sandbox) -> Option<ForkPoint> {
    let mut lineage = fork.record.lineage.iter().copied();
    lineage.find(|point| host.sandboxes.get(point.sandbox).is_some())
}
