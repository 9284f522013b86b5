//! Deletes backups, and then the packs that no other backup lists.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use tidepool_proto::api::backup::{BackupInfo, PrunedBackups};

use crate::error::{BackupError, Result};
use crate::index::PackId;
use crate::lock::Lock;
use crate::repository::{
    DAMAGED, INDEXES, PACKS, PARALLEL_REQUESTS, Repository, Snapshots, name_object,
};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The Unix epoch was a Thursday, and weeks begin on Monday.
const WEEK_OFFSET_MS: u64 = 3 * DAY_MS;

/// The backups that stay. Days and weeks are those of UTC, and count only if they have a backup.
#[derive(Debug, Clone, Copy)]
pub struct KeepRule {
    pub last: u32,
    pub daily: u32,
    pub weekly: u32,
}

/// Chooses among the backups of one cluster, which come newest first.
fn choose_expired(backups: &[&BackupInfo], rule: KeepRule) -> Vec<u64> {
    let newest = backups.iter().take(rule.last.max(1) as usize);
    let mut kept: BTreeSet<u64> = newest.map(|backup| backup.number).collect();
    // A backup that lacks a sandbox does not replace one that has it.
    let complete = || backups.iter().filter(|backup| backup.missing.is_empty());
    kept.extend(complete().next().map(|backup| backup.number));
    for (count, length_ms) in [(rule.daily, DAY_MS), (rule.weekly, 7 * DAY_MS)] {
        let mut periods = BTreeSet::new();
        for backup in complete() {
            let period = backup.created_ms.saturating_add(WEEK_OFFSET_MS) / length_ms;
            if periods.len() < count as usize && periods.insert(period) {
                kept.insert(backup.number);
            }
        }
    }
    let all = backups.iter().rev().map(|backup| backup.number);
    all.filter(|number| !kept.contains(number)).collect()
}

/// Deletes the backups of `cluster` that the rule does not keep. Those of other clusters stay: they
/// may be all that is left of one. Without a lock, it only reports.
pub async fn prune_backups(
    repository: &Repository,
    lock: Option<&Lock>,
    cluster: &str,
    rule: KeepRule,
) -> Result<PrunedBackups> {
    let all = repository.read_snapshots().await?;
    if let Some(number) = all.unreadable.first() {
        return Err(BackupError::corruption(format!(
            "backup {number} is unreadable, so the packs that it needs are unknown and nothing is \
             deleted; remove it with `tidepool backup rm {number}`"
        )));
    }
    let own = all.readable.iter().rev().map(|snapshot| &snapshot.info);
    let own: Vec<_> = own.filter(|backup| backup.cluster == cluster).collect();
    delete_backups(repository, lock, &all, choose_expired(&own, rule)).await
}

/// Deletes one backup, also an unreadable one or one of another cluster.
pub async fn remove_backup(
    repository: &Repository,
    lock: &Lock,
    number: u64,
) -> Result<PrunedBackups> {
    if !repository.list_numbers().await?.contains(&number) {
        return Err(repository.describe_missing(Some(number)));
    }
    let all = repository.read_snapshots().await?;
    delete_backups(repository, Some(lock), &all, vec![number]).await
}

async fn delete_backups(
    repository: &Repository,
    lock: Option<&Lock>,
    all: &Snapshots,
    removed: Vec<u64>,
) -> Result<PrunedBackups> {
    let mut unused = BTreeMap::new();
    if all.unreadable.iter().all(|number| removed.contains(number)) {
        for folder in [DAMAGED, INDEXES, PACKS] {
            for (id, len) in repository.list_packs(folder).await? {
                *unused.entry(id).or_insert(0) += len;
            }
        }
    }
    for snapshot in &all.readable {
        if !removed.contains(&snapshot.info.number) {
            for id in &snapshot.packs {
                unused.remove(id);
            }
        }
    }
    let freed_bytes = unused.values().sum();
    if let Some(lock) = lock {
        for number in &removed {
            repository.delete_snapshot(lock, *number).await?;
        }
        let deletions = stream::iter(unused).map(|(id, _)| delete_pack(repository, lock, id));
        let deletions = deletions.buffer_unordered(PARALLEL_REQUESTS);
        deletions.try_collect::<()>().await?;
    }
    Ok(PrunedBackups {
        kept: (all.readable.len() + all.unreadable.len()).saturating_sub(removed.len()) as u64,
        removed,
        freed_bytes,
        dry_run: lock.is_none(),
    })
}

/// The mark goes last, so that a damaged pack is never without it.
async fn delete_pack(repository: &Repository, lock: &Lock, id: PackId) -> Result<()> {
    for folder in [INDEXES, PACKS, DAMAGED] {
        let name = name_object(folder, id);
        lock.guard(repository.bucket.delete(&name)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidepool_proto::api::backup::BackupProblem;

    use super::*;

    /// Returns the kept ones of two backups a day, numbered from Monday, 5 January 1970.
    fn list_kept(count: u64, incomplete_from: u64, rule: [u32; 3]) -> Vec<u64> {
        let problem = BackupProblem {
            subject: "sandbox a".into(),
            reason: "damaged".into(),
        };
        let describe = |number| BackupInfo {
            number,
            created_ms: 4 * DAY_MS + number * DAY_MS / 2,
            missing: Vec::from_iter((number >= incomplete_from).then(|| problem.clone())),
            ..BackupInfo::default()
        };
        let backups: Vec<_> = (0..count).rev().map(describe).collect();
        let [last, daily, weekly] = rule;
        let rule = KeepRule {
            last,
            daily,
            weekly,
        };
        let expired = choose_expired(&Vec::from_iter(&backups), rule);
        (0..count).filter(|n| !expired.contains(n)).collect()
    }

    #[test]
    fn last_backup_of_each_day_and_week_is_kept() {
        assert_eq!(list_kept(40, 99, [2, 3, 3]), [13, 27, 35, 37, 38, 39]);
        assert_eq!(list_kept(40, 99, [0, 0, 0]), [39]);
        assert!(list_kept(0, 99, [1, 1, 1]).is_empty());
    }

    #[test]
    fn incomplete_backups_never_replace_the_newest_complete_one() {
        assert_eq!(list_kept(40, 5, [2, 0, 0]), [4, 38, 39]);
    }
}
