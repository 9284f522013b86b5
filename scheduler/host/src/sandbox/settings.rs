//! The settings of a sandbox that any host or operator can change in the store, as this host has
//! last read them. The registry and `pause.rs` report each reading.

use std::time::Instant;

use tidepool_proto::api::{Lifetime, SandboxLimits};
use tidepool_proto::labels::Labels;
use tidepool_store_client::SandboxRecord as StoredSandbox;
use tidepool_store_client::operator::retention::read_labels;

use crate::sandbox::Sandbox;
use crate::sandbox::limits::{read_limits, set_limits};
use crate::sandbox::record::SandboxRecord;

/// Each value comes with the store's counter at its reading, so that a late reading undoes nothing.
pub(super) struct Settings {
    lifetime: (u64, Option<Lifetime>),
    /// They are as new as `lifetime`.
    limits: SandboxLimits,
    retention_labels: (u64, Labels),
    /// The time at which a counter last rose.
    advanced_at: Option<Instant>,
}

impl Settings {
    pub(super) fn new(record: &SandboxRecord) -> Self {
        Self {
            lifetime: (0, record.lifetime),
            limits: read_limits(&record.spec),
            retention_labels: (0, Labels::new()),
            advanced_at: None,
        }
    }
}

impl Sandbox {
    /// Forgets the counters if they have begun anew, as they do in a restore from a backup. The
    /// reading of `stored` began after `asked_at`, so it is no older than the readings before that.
    pub(crate) fn check_versions(&self, stored: &StoredSandbox, asked_at: Instant) {
        let mut known = self.settings.lock();
        let is_lower =
            stored.meta_version < known.lifetime.0 || stored.changes < known.retention_labels.0;
        if is_lower && known.advanced_at < Some(asked_at) {
            (known.lifetime.0, known.retention_labels.0) = (0, 0);
            self.sleep.forget_version();
        }
    }

    /// Notes a version of its record.
    pub(crate) fn learn_record(&self, version: u64, record: &SandboxRecord) {
        self.sleep.learn(version, record.asleep_since_ms);
        let mut known = self.settings.lock();
        if known.lifetime.0 < version {
            known.advanced_at = Some(Instant::now());
        }
        if known.lifetime.0 <= version {
            known.lifetime = (version, record.lifetime);
            known.limits = read_limits(&record.spec);
        }
    }

    /// Notes the labels that an operator has given it.
    pub(crate) fn learn_labels(&self, stored: &StoredSandbox) {
        let mut settings = self.settings.lock();
        if settings.retention_labels.0 < stored.changes {
            settings.advanced_at = Some(Instant::now());
        }
        let known = &mut settings.retention_labels;
        // Retention reports damaged labels.
        if known.0 <= stored.changes
            && let Ok(labels) = read_labels(stored)
        {
            *known = (stored.changes, labels);
        }
    }

    pub(crate) fn lifetime(&self) -> Option<Lifetime> {
        self.settings.lock().lifetime.1
    }

    /// Returns the limits of its next start. `Sandbox::record` may have those from before a resize.
    pub(crate) fn limits(&self) -> SandboxLimits {
        self.settings.lock().limits
    }

    /// Returns its record with its present limits.
    pub(crate) fn resized_record(&self) -> SandboxRecord {
        let mut record = self.record.clone();
        set_limits(&mut record.spec, self.limits());
        record
    }

    pub(crate) fn retention_labels(&self) -> Labels {
        self.settings.lock().retention_labels.1.clone()
    }

    /// Returns all its labels. Those of an operator come before those of its creation.
    pub(crate) fn labels(&self) -> Labels {
        let mut labels = self.record.labels.clone();
        labels.extend(self.retention_labels());
        labels
    }
}
