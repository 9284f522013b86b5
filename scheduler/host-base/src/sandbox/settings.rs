//! The settings of a sandbox that any host or operator can change in the store, as this host has
//! last read them. The registry and `stored.rs` report each reading.

use std::time::Instant;

use parking_lot::Mutex;
use tidepool_proto::api::{Lifetime, MainCommand, SandboxLimits};
use tidepool_proto::labels::Labels;
use tidepool_store_client::SandboxRecord as StoredSandbox;
use tidepool_store_client::operator::retention::read_labels;

use crate::sandbox::limits::read_limits;
use crate::sandbox::record::SandboxRecord;

pub struct Settings {
    /// The labels of its creation.
    first_labels: Labels,
    began_filtered: bool,
    known: Mutex<Known>,
}

/// Each value comes with the store's counter at its reading, so that a late reading undoes nothing.
struct Known {
    lifetime: (u64, Option<Lifetime>),
    /// They are as new as `lifetime`.
    limits: SandboxLimits,
    main_command: Option<MainCommand>,
    owner: Option<String>,
    /// The record, if it has got its first rules since this host learned of the sandbox.
    filtered: Option<Box<SandboxRecord>>,
    retention_labels: (u64, Labels),
    /// The time at which a counter last rose.
    advanced_at: Option<Instant>,
}

impl Settings {
    pub(super) fn new(record: &SandboxRecord) -> Self {
        let known = Known {
            lifetime: (0, record.lifetime),
            limits: read_limits(&record.spec),
            main_command: record.main_command.clone(),
            owner: record.owner.clone(),
            filtered: None,
            retention_labels: (0, Labels::new()),
            advanced_at: None,
        };
        Self {
            first_labels: record.labels.clone(),
            began_filtered: record.egress.is_some(),
            known: known.into(),
        }
    }

    /// Forgets the counters if they have begun anew, as they do in a restore from a backup. The
    /// reading of `stored` began after `asked_at`, so it is no older than the readings before that.
    /// Returns whether it has forgotten them.
    pub(super) fn check_versions(&self, stored: &StoredSandbox, asked_at: Instant) -> bool {
        let mut known = self.known.lock();
        let is_lower =
            stored.meta_version < known.lifetime.0 || stored.changes < known.retention_labels.0;
        let has_begun_anew = is_lower && known.advanced_at < Some(asked_at);
        if has_begun_anew {
            (known.lifetime.0, known.retention_labels.0) = (0, 0);
        }
        has_begun_anew
    }

    /// Notes a version of its record.
    pub(super) fn learn_record(&self, version: u64, record: &SandboxRecord) {
        let mut known = self.known.lock();
        if known.lifetime.0 < version {
            known.advanced_at = Some(Instant::now());
        }
        if known.lifetime.0 <= version {
            known.lifetime = (version, record.lifetime);
            known.limits = read_limits(&record.spec);
            known.main_command.clone_from(&record.main_command);
            known.owner.clone_from(&record.owner);
            let has_new_rules = record.egress.is_some() && !self.began_filtered;
            known.filtered = has_new_rules.then(|| record.clone().into());
        }
    }

    /// Notes the labels that an operator has given it.
    pub(crate) fn learn_labels(&self, stored: &StoredSandbox) {
        let mut settings = self.known.lock();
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

    pub fn lifetime(&self) -> Option<Lifetime> {
        self.known.lock().lifetime.1
    }

    pub fn main_command(&self) -> Option<MainCommand> {
        self.known.lock().main_command.clone()
    }

    pub fn owner(&self) -> Option<String> {
        self.known.lock().owner.clone()
    }

    /// Returns the limits of its next start. `Sandbox::record` may have those from before a resize.
    pub fn limits(&self) -> SandboxLimits {
        self.known.lock().limits
    }

    pub fn is_filtered(&self) -> bool {
        self.began_filtered || self.known.lock().filtered.is_some()
    }

    /// Gives a record the first rules that the sandbox has got since, with all that they need.
    pub(super) fn add_late_rules(&self, record: &mut SandboxRecord) {
        if let Some(filtered) = &self.known.lock().filtered {
            record.take_rules_of(filtered);
        }
    }

    pub(crate) fn retention_labels(&self) -> Labels {
        self.known.lock().retention_labels.1.clone()
    }

    /// Returns all its labels. Those of an operator come before those of its creation.
    pub fn labels(&self) -> Labels {
        let mut labels = self.first_labels.clone();
        labels.extend(self.retention_labels());
        labels
    }
}
