//! The entries of a ledger, and all decisions about them. `ledger` commits what this decides.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidepool_proto::api::egress::{Resolution, WriteInfo, WriteState};

use crate::refusal::Refusal;

/// Their numbers must fit into a manifest.
const MAX_ENTRIES: usize = 10_000;
const MAX_DEFERRED: usize = 256;
const REMEDY: &str = "a person decides with `tidepool write resolve`";

/// A write as the store has it, sealed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub info: WriteInfo,
    /// Grows with each change.
    pub version: u64,
    pub(crate) fingerprint: String,
    pub(crate) has_response: bool,
    /// Its client got the status 202 from the proxy, and its attachment is the request.
    pub(crate) was_deferred: bool,
    /// The epoch of the last instance that has read its response.
    pub delivered_in: u64,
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
}

/// A checkpoint's position in the ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LedgerMark {
    /// The newest entry at the capture.
    pub last: u64,
    /// The entries up to `last` whose responses the checkpoint has not read, by their guard.
    unseen: BTreeMap<Guard, BTreeSet<u64>>,
}

impl LedgerMark {
    pub fn is_empty(&self) -> bool {
        self.last == 0
    }

    pub fn has_seen(&self, number: u64) -> bool {
        self.find_guard(number).is_none()
    }

    fn find_guard(&self, number: u64) -> Option<Guard> {
        let listed = self
            .unseen
            .iter()
            .find(|(_, numbers)| numbers.contains(&number));
        listed
            .map(|(guard, _)| *guard)
            .or((number > self.last).then_some(Guard::Host))
    }
}

/// The new writes that an unseen entry keeps from leaving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Guard {
    /// All to its host: a new id or time in the rerun may be anywhere, also in the path.
    Host,
    /// The same, after it has caused a refusal.
    Contested,
    /// Those with its method and path, after a rerun that contested it.
    Endpoint,
    /// Only an equal one, after a rerun that did not ask for it.
    Equal,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    New(Entry),
    Replay(Entry),
}

#[derive(Debug, Default)]
pub struct Book {
    entries: BTreeMap<u64, Entry>,
    last: u64,
    /// `last` at the newest capture.
    marked: u64,
    unseen: BTreeMap<u64, Guard>,
    /// The number of clients that wait for each entry, or use its connection.
    open: BTreeMap<u64, usize>,
    /// The commands of unseen entries that have ended since the restore.
    ended: BTreeSet<String>,
}

impl Book {
    /// Opens the book of the instance with `epoch`, whose newest checkpoint has `mark`.
    pub fn new(entries: Vec<Entry>, mark: &LedgerMark, epoch: u64) -> Self {
        let mut book = Self {
            last: mark.last,
            ..Self::default()
        };
        for entry in entries {
            let number = entry.info.number;
            let counts = entry.info.state != WriteState::NotSent && entry.delivered_in != epoch;
            book.unseen.extend(
                mark.find_guard(number)
                    .filter(|_| counts)
                    .map(|guard| (number, guard)),
            );
            book.last = book.last.max(number);
            book.entries.insert(number, entry);
        }
        book.marked = book.last;
        book
    }

    /// Takes the unseen entries that no write can repeat: connections and deferred writes.
    pub(crate) fn take_unguarded(&mut self) -> Vec<WriteInfo> {
        let mut taken = Vec::from_iter(self.unseen.keys().map(|n| self.entries[n].info.clone()));
        taken.retain(|info| matches!(info.state, WriteState::Opaque | WriteState::Deferred));
        for info in &taken {
            self.unseen.remove(&info.number);
        }
        taken
    }

    pub(crate) fn list_entries(&self) -> Vec<Entry> {
        let mut entries = Vec::from_iter(self.entries.values().cloned());
        for Entry { info, .. } in &mut entries {
            info.unseen = self.unseen.contains_key(&info.number) && info.resolution.is_none();
        }
        entries
    }

    pub(crate) fn is_open(&self, number: u64) -> bool {
        self.open.contains_key(&number)
    }

    pub(crate) fn has_open_writes(&self) -> bool {
        self.open
            .keys()
            .any(|n| self.entries[n].info.state != WriteState::Opaque)
    }

    /// Decides about a write or a connection. An admitted one is open until [`Self::close`].
    pub(crate) fn admit(&mut self, mut new: Entry) -> Result<Admission, Refusal> {
        let earlier = if new.info.state == WriteState::Opaque {
            self.find_connection(&new.info)
        } else {
            self.find_repeated(&new)?
        };
        if let Some(number) = earlier {
            self.unseen.remove(&number);
            *self.open.entry(number).or_default() += 1;
            return Ok(Admission::Replay(self.entries[&number].clone()));
        }
        self.check_limits(&new)?;
        self.last += 1;
        (new.info.number, new.version) = (self.last, 1);
        self.open.insert(self.last, 1);
        self.entries.insert(self.last, new.clone());
        Ok(Admission::New(new))
    }

    /// One committed entry stands for all connections to a server between two captures.
    fn find_connection(&self, new: &WriteInfo) -> Option<u64> {
        let mut recent = self.entries.range(self.marked + 1..);
        let same = recent.find(|(_, e)| e.delivered_in > 0 && has_same_endpoint(&e.info, new));
        same.map(|(number, _)| *number)
    }

    /// Returns the entry whose response the write gets, or `None` if it may leave.
    fn find_repeated(&mut self, new: &Entry) -> Result<Option<u64>, Refusal> {
        let is_equal = |old: &Entry| {
            old.fingerprint == new.fingerprint && old.info.resolution != Some(Resolution::Repeat)
        };
        let equal = self
            .unseen
            .keys()
            .map(|n| &self.entries[n])
            .find(|old| is_equal(old));
        if let Some(old) = equal.filter(|old| old.info.state == WriteState::Answered) {
            if old.has_response || old.was_deferred {
                return Ok(Some(old.info.number));
            }
            let (info, status) = (&old.info, old.info.status.unwrap_or_default());
            let text = format!(
                "not sent again: {info} got status {status}, and its response is not kept; {REMEDY}"
            );
            return Err(Refusal::of_write("answered", text));
        }
        for old in self
            .entries
            .values()
            .filter(|old| old.info.state == WriteState::Unknown)
        {
            let info = &old.info;
            if old.is_in_doubt() && !self.is_open(info.number) && has_same_endpoint(info, &new.info)
            {
                let text = format!("not sent: the outcome of {info} is unknown; {REMEDY}");
                return Err(Refusal::of_write("unknown", text));
            }
            if info.resolution == Some(Resolution::Done) && is_equal(old) {
                return Err(Refusal::of_write(
                    "answered",
                    format!("not sent again: a person has confirmed {info}"),
                ));
            }
        }
        self.check_guards(&new.info).map(|()| None)
    }

    fn check_guards(&mut self, new: &WriteInfo) -> Result<(), Refusal> {
        let mut first = None;
        for (number, guard) in &mut self.unseen {
            let old = &self.entries[number].info;
            let blocks = match guard {
                Guard::Host | Guard::Contested => old.host == new.host,
                Guard::Endpoint => has_same_endpoint(old, new),
                Guard::Equal => false,
            };
            if blocks && old.resolution.is_none() {
                *guard = (*guard).max(Guard::Contested);
                first.get_or_insert(old);
            }
        }
        first.map_or(Ok(()), |old| {
            let text = format!(
                "not sent: this write differs from {old}, which left before a restore; {REMEDY}"
            );
            Err(Refusal::of_write("differs", text))
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= MAX_ENTRIES
    }

    fn check_limits(&self, new: &Entry) -> Result<(), Refusal> {
        let deferred = self
            .entries
            .values()
            .filter(|e| e.info.state == WriteState::Deferred);
        let text = if self.is_full() {
            format!("not sent: the ledger has {MAX_ENTRIES} entries; remove the oldest checkpoints")
        } else if new.was_deferred && deferred.count() >= MAX_DEFERRED {
            format!("not sent: a transaction defers at most {MAX_DEFERRED} writes; commit it")
        } else {
            return Ok(());
        };
        Err(Refusal::of_write("limit", text))
    }

    pub(crate) fn close(&mut self, number: u64) {
        if let Some(clients @ 2..) = self.open.remove(&number) {
            self.open.insert(number, clients - 1);
        }
        // The store never had it, and retries against a dead server must not fill the ledger.
        let is_unstored = |e: &Entry| e.version == 1 && e.info.state == WriteState::NotSent;
        if self.entries.get(&number).is_some_and(is_unstored) {
            self.entries.remove(&number);
        }
    }

    /// Takes back a replay that failed.
    pub(crate) fn mark_unseen(&mut self, number: u64) {
        self.unseen.insert(number, Guard::Host);
    }

    pub(crate) fn find_entry(&mut self, number: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&number)
    }

    /// Narrows the guards whose commands have all ended. Returns the writes that none repeated.
    pub(crate) fn end_command(&mut self, key: &str) -> Vec<WriteInfo> {
        let mut unasked = Vec::new();
        for (number, guard) in &mut self.unseen {
            let info = &self.entries[number].info;
            if *guard > Guard::Contested || !info.commands.iter().any(|own| own == key) {
                continue;
            }
            self.ended.insert(key.to_owned());
            if info.commands.iter().all(|own| self.ended.contains(own)) {
                let is_contested = *guard == Guard::Contested;
                *guard = if is_contested {
                    Guard::Endpoint
                } else {
                    Guard::Equal
                };
                unasked.extend(
                    (!is_contested && info.state == WriteState::Answered).then(|| info.clone()),
                );
            }
        }
        unasked
    }

    pub(crate) fn take_mark(&mut self) -> LedgerMark {
        self.marked = self.last;
        self.unseen
            .retain(|n, _| self.entries[n].info.resolution != Some(Resolution::Repeat));
        let mut unseen = BTreeMap::<_, BTreeSet<_>>::new();
        for (number, guard) in self
            .open
            .keys()
            .map(|n| (n, &Guard::Host))
            .chain(&self.unseen)
        {
            unseen.entry(*guard).or_default().insert(*number);
        }
        LedgerMark {
            last: self.last,
            unseen,
        }
    }

    /// Removes the entries that the marks of all kept checkpoints have seen.
    pub(crate) fn take_expired(&mut self, marks: &[LedgerMark]) -> Vec<Entry> {
        let last = marks.iter().map(|mark| mark.last).min().unwrap_or(0);
        let listed = marks.iter().flat_map(|mark| mark.unseen.values().flatten());
        let needed = BTreeSet::from_iter(listed.chain(self.unseen.keys()).chain(self.open.keys()));
        let mut expired = Vec::from_iter(self.entries.range(..=last).map(|(_, e)| e.clone()));
        expired.retain(|e| {
            !needed.contains(&e.info.number)
                && !e.is_in_doubt()
                && e.info.state != WriteState::Deferred
        });
        for entry in &expired {
            self.entries.remove(&entry.info.number);
        }
        expired
    }
}

fn has_same_endpoint(a: &WriteInfo, b: &WriteInfo) -> bool {
    (&a.method, &a.host, a.port, &a.path) == (&b.method, &b.host, b.port, &b.path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries a write whose path is the first letter of its fingerprint. A new one is answered.
    fn write(book: &mut Book, fingerprint: &str) -> &'static str {
        let mut new = Entry {
            fingerprint: fingerprint.into(),
            has_response: true,
            ..Entry::default()
        };
        (new.info.path, new.info.commands) = (fingerprint[..1].into(), vec!["k".into()]);
        let (entry, outcome) = match book.admit(new) {
            Ok(Admission::New(entry)) => (entry, "sent"),
            Ok(Admission::Replay(entry)) => (entry, "replayed"),
            Err(refusal) => return refusal.effect,
        };
        book.find_entry(entry.info.number).unwrap().info.state = WriteState::Answered;
        book.close(entry.info.number);
        outcome
    }

    fn restore_before(writes: &[&str]) -> Book {
        let mut book = Book::default();
        for fingerprint in writes {
            assert_eq!(write(&mut book, fingerprint), "sent");
        }
        Book::new(book.list_entries(), &LedgerMark::default(), 2)
    }

    #[test]
    fn each_unseen_write_is_replayed_once_across_checkpoints() {
        let mut book = restore_before(&["a", "a", "b"]);
        assert_eq!(write(&mut book, "b"), "replayed");
        let mark = serde_json::to_string(&book.take_mark()).unwrap();
        let mut book = Book::new(
            book.list_entries(),
            &serde_json::from_str(&mark).unwrap(),
            3,
        );
        assert_eq!(
            ["a", "a", "a", "b"].map(|w| write(&mut book, w)),
            ["replayed", "replayed", "sent", "sent"]
        );
    }

    #[test]
    fn contested_write_guards_its_endpoint_after_the_rerun() {
        let mut book = restore_before(&["a1"]);
        assert_eq!(write(&mut book, "b"), "differs");
        assert!(book.end_command("k").is_empty());
        assert_eq!(
            ["b", "a2"].map(|w| write(&mut book, w)),
            ["sent", "differs"]
        );
    }

    #[test]
    fn write_that_the_rerun_left_out_is_reported_and_still_not_repeated() {
        let mut book = restore_before(&["a1"]);
        assert!(book.end_command("other").is_empty());
        assert_eq!(book.end_command("k").len(), 1);
        assert_eq!(
            ["a2", "a1"].map(|w| write(&mut book, w)),
            ["sent", "replayed"]
        );
    }

    #[test]
    fn only_settled_writes_before_all_checkpoints_expire() {
        let mut book = Book::default();
        let marks = ["a", "b", "c"].map(|w| {
            write(&mut book, w);
            book.take_mark()
        });
        book.find_entry(1).unwrap().info.state = WriteState::Unknown;
        assert_eq!(
            Vec::from_iter(book.take_expired(&marks[1..]).iter().map(|e| e.info.number)),
            [2]
        );
        assert_eq!(write(&mut book, "a2"), "unknown");
    }
}
