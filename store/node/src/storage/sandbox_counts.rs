//! Counts the sandboxes of a shard for the status of hosts. A large shard is counted only now and
//! then. `api/sandbox_changes.rs` asks.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::{DomainId, GroupId};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{DomainScope, SandboxState};

use crate::storage::db::{Db, DbError};

/// A shard with fewer sandboxes is counted for each request.
const FEW: u64 = 200;
/// The count of another shard serves for this long.
const MAX_AGE: Duration = Duration::from_secs(30);

struct Count {
    at: Instant,
    by_domain: HashMap<DomainId, u64>,
}

#[derive(Default)]
pub(crate) struct SandboxCounts(Mutex<HashMap<GroupId, Count>>);

impl SandboxCounts {
    /// Blocks. Damaged rows are left out, as in a list.
    pub(crate) fn read(
        &self,
        db: &Db,
        group: GroupId,
        scope: &DomainScope,
    ) -> Result<u64, DbError> {
        let mut counts = self.0.lock();
        let serves = |count: &Count| {
            count.at.elapsed() < MAX_AGE && count.by_domain.values().sum::<u64>() >= FEW
        };
        if !counts.get(&group).is_some_and(serves) {
            let (prefix, mut by_domain) = (keys::table(Table::Sandbox), HashMap::new());
            db.scan_state(group, &prefix, &prefix, |_, row| {
                if let Some(state) = row.ok().and_then(|row| SandboxState::decode(&row).ok()) {
                    *by_domain.entry(state.domain).or_default() += 1;
                }
                true
            })?;
            let at = Instant::now();
            counts.insert(group, Count { at, by_domain });
        }
        let visible = counts[&group].by_domain.iter();
        Ok(visible
            .filter(|(domain, _)| scope.includes(domain))
            .map(|(_, n)| n)
            .sum())
    }
}
