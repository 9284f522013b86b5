//! The stored forms of a ledger: its entries, and the mark that each checkpoint has.
//!
//! Hosts of the previous release read both. They skip new fields, but no new variant.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidepool_proto::api::egress::{WriteInfo, WriteState};

use crate::fingerprint::Content;

/// A write as the store has it, sealed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub info: WriteInfo,
    /// Grows with each change.
    pub version: u64,
    /// The hash by which release 0.4 compares writes.
    pub(crate) fingerprint: String,
    /// `None` in an entry of release 0.4.
    pub(crate) content: Option<Content>,
    /// A hash of the credentials, which make no two writes differ. Empty in an entry of 0.4.
    pub(crate) credentials: String,
    pub(crate) has_response: bool,
    /// Its client got the status 202 from the proxy, and its attachment is the request.
    pub(crate) was_deferred: bool,
    pub(crate) was_replayed: bool,
    /// The epoch of the last instance that has read its response.
    pub delivered_in: u64,
    /// Set once it has held another write back.
    pub(crate) dispute: Option<Dispute>,
}

/// The facts that refusals have shown about an entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Dispute {
    pub(crate) reason: String,
    /// A refused write had its path, so that path has no random name.
    pub(crate) has_known_path: bool,
    /// Such a write came while its commands did not run, so they have not sent it.
    pub(crate) is_background: bool,
}

impl Entry {
    pub fn may_have_left(&self) -> bool {
        !matches!(self.info.state, WriteState::NotSent | WriteState::Deferred)
    }

    pub fn is_in_doubt(&self) -> bool {
        self.info.state == WriteState::Unknown && self.info.resolution.is_none()
    }

    /// Returns whether a commit has sent it without success.
    pub(crate) fn has_failed_commit(&self) -> bool {
        self.was_deferred && self.may_have_left() && self.info.status.is_none_or(|s| s >= 300)
    }

    /// Returns whether the server has refused its credentials, so that it had no effect.
    pub(crate) fn was_denied(&self) -> bool {
        matches!(self.info.status, Some(401 | 403)) && !self.was_deferred
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.dispute.is_some() && self.info.resolution.is_none()
    }

    pub(crate) fn is_equal(&self, other: &Self) -> bool {
        match self.content.as_ref().zip(other.content.as_ref()) {
            Some((a, b)) => a.hash == b.hash,
            None => self.fingerprint == other.fingerprint,
        }
    }
}

/// The treatment of an unseen entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Guard {
    /// An equal write gets its response.
    pub(crate) replays: bool,
    /// It holds back all writes to its endpoint, not only those that differ in ids and times.
    pub(crate) is_wide: bool,
}

impl Guard {
    /// The restored sandbox has yet to repeat the write.
    pub(crate) const EXPECTED: Self = Self {
        replays: true,
        is_wide: true,
    };
    /// The restored sandbox has sent the write, but has lost the connection with its response.
    pub(crate) const CUT: Self = Self {
        replays: true,
        is_wide: false,
    };
    /// Its commands have run again, and have succeeded without the write.
    pub(crate) const SETTLED: Self = Self {
        replays: false,
        is_wide: false,
    };
}

/// A guard under its name in release 0.4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredGuard {
    Host,
    Contested,
    Endpoint,
    Equal,
}

/// A checkpoint's position in the ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LedgerMark {
    /// The newest entry at the capture.
    pub last: u64,
    /// The entries up to `last` whose responses the checkpoint has not read, by their guard.
    unseen: BTreeMap<StoredGuard, BTreeSet<u64>>,
    /// The unseen entries with [`Guard::CUT`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    cut: BTreeSet<u64>,
    /// The deferred writes whose status 202 the checkpoint has read. Release 0.4 lists none.
    #[serde(skip_serializing_if = "Option::is_none")]
    accepted: Option<BTreeSet<u64>>,
}

impl LedgerMark {
    pub(crate) fn new(last: u64) -> Self {
        Self {
            last,
            ..Self::default()
        }
    }

    /// Notes an entry up to `last`, with its guard if the checkpoint has not seen it.
    pub(crate) fn add_entry(&mut self, entry: &Entry, guard: Option<Guard>) {
        let number = entry.info.number;
        if entry.was_deferred {
            let is_accepted = guard.is_none() && entry.info.state != WriteState::NotSent;
            let accepted = self.accepted.get_or_insert_default();
            accepted.extend(is_accepted.then_some(number));
        }
        let Some(guard) = guard else {
            return;
        };
        let stored = match (guard.replays, guard.is_wide) {
            (true, _) if entry.is_disputed() => StoredGuard::Contested,
            (true, _) => StoredGuard::Host,
            (false, true) => StoredGuard::Endpoint,
            (false, false) => StoredGuard::Equal,
        };
        self.unseen.entry(stored).or_default().insert(number);
        self.cut.extend((guard == Guard::CUT).then_some(number));
    }

    pub fn is_empty(&self) -> bool {
        self.last == 0
    }

    pub fn has_seen(&self, entry: &Entry) -> bool {
        self.find_guard(entry).is_none()
    }

    pub(crate) fn has_accepted(&self, number: u64) -> bool {
        (self.accepted.as_ref()).is_some_and(|accepted| accepted.contains(&number))
    }

    pub(crate) fn list_unseen(&self) -> impl Iterator<Item = &u64> {
        self.unseen.values().flatten()
    }

    /// Returns whether an entry had held a write back at the capture.
    pub(crate) fn is_disputed(&self, number: u64) -> bool {
        self.find_stored(number) == Some(StoredGuard::Contested)
    }

    fn find_stored(&self, number: u64) -> Option<StoredGuard> {
        let mut lists = self.unseen.iter();
        lists.find_map(|(guard, numbers)| numbers.contains(&number).then_some(*guard))
    }

    pub(crate) fn find_guard(&self, entry: &Entry) -> Option<Guard> {
        let number = entry.info.number;
        match self.find_stored(number) {
            Some(StoredGuard::Host | StoredGuard::Contested) => Some(Guard {
                replays: true,
                is_wide: !self.cut.contains(&number),
            }),
            Some(stored) => Some(Guard {
                replays: false,
                is_wide: stored == StoredGuard::Endpoint,
            }),
            None => {
                // After a rollback, a lower number may belong to another line of checkpoints.
                let is_of_other_line =
                    entry.was_deferred && self.accepted.is_some() && !self.has_accepted(number);
                (number > self.last || is_of_other_line).then_some(Guard::EXPECTED)
            }
        }
    }
}
