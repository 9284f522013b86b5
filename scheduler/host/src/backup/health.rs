//! The state of the backups at `backup-to`, for the status and the metrics.

use std::time::Duration;

use tidepool_proto::api::backup::{BackupInfo, CreatedBackup};
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_store_client::operator::health::format_time;

use crate::metrics::METRICS;

/// A backup is not late before this, however short the interval is.
const MIN_DELAY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Health {
    /// The newest backup of this cluster, whichever host made it.
    newest: Option<BackupInfo>,
    failure: Option<String>,
    missing_disk: Option<String>,
    prune_failure: Option<String>,
}

impl Health {
    /// Notes a backup at the location. One that is new ends this host's earlier failures.
    pub(super) fn note_newest(&mut self, newest: Option<BackupInfo>) {
        if let Some(backup) = newest.as_ref().filter(|backup| backup.missing.is_empty()) {
            METRICS.backup_time.set((backup.created_ms / 1000) as i64);
        }
        if newest != self.newest {
            *self = Self {
                newest,
                ..Self::default()
            };
        }
    }

    pub(super) fn note_created(&mut self, created: &CreatedBackup) {
        self.note_newest(Some(created.backup.clone()));
        self.prune_failure.clone_from(&created.prune_error);
        if created.prune_error.is_some() || !created.backup.missing.is_empty() {
            METRICS.backup_failures.inc();
        }
    }

    /// Notes the outcome of a step of the schedule.
    pub(super) fn note_failure(&mut self, failure: Option<String>) {
        if failure.is_some() {
            METRICS.backup_failures.inc();
        }
        self.failure = failure;
    }

    /// Notes whether the last try, also one on request, found the disk unmounted.
    pub(super) fn note_missing_disk(&mut self, refusal: Option<String>) {
        self.missing_disk = refusal;
    }

    pub(super) fn list_conditions(
        &self,
        now_ms: u64,
        interval: Option<Duration>,
    ) -> Vec<Condition> {
        let (failed, mut conditions) = (ConditionKind::BackupFailed, Vec::new());
        let retry = "repair the cause, then run `tidepool backup create`";
        if let Some(why) = &self.failure {
            conditions.push(failed.raise("", format!("the scheduled backup failed: {why}"), retry));
        } else if let Some(why) = &self.missing_disk {
            conditions.push(failed.raise("", why, retry));
        }
        if let Some(why) = &self.prune_failure {
            let message = format!("old backups cannot be deleted: {why}");
            let remedy = "repair the cause, then run `tidepool backup prune`";
            conditions.push(failed.raise("", message, remedy));
        }
        let Some(newest) = &self.newest else {
            return conditions;
        };
        let number = newest.number;
        if let Some(first) = newest.missing.first() {
            let message = format!("backup {number} lacks {}: {}", first.subject, first.reason);
            let remedy = "`tidepool backup show` lists all that it lacks";
            conditions.push(failed.raise("", message, remedy));
        }
        let age = Duration::from_millis(now_ms.saturating_sub(newest.created_ms));
        if interval.is_some_and(|interval| age > interval + interval.max(MIN_DELAY)) {
            let message = format!(
                "the newest backup is from {}",
                format_time(newest.created_ms)
            );
            let remedy = "`tidepool backup create` makes one now, or tells why it cannot";
            conditions.push(ConditionKind::BackupLate.raise("", message, remedy));
        }
        conditions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_late_after_two_intervals_and_at_least_ten_minutes() {
        let mut health = Health::default();
        health.note_newest(Some(BackupInfo::default()));
        let is_late = |age_s: u64, interval_s: Option<u64>| {
            let found = health.list_conditions(age_s * 1000, interval_s.map(Duration::from_secs));
            found.iter().any(|found| found.kind == "backup_late")
        };
        assert!(!is_late(7200, Some(3600)) && is_late(7201, Some(3600)));
        assert!(!is_late(601, Some(1)) && is_late(602, Some(1)));
        assert!(!is_late(1 << 30, None));
    }
}
