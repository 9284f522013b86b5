//! The entries of a ledger, and all changes of them. `guards` judges new writes, and `ledger`
//! commits the changes.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::api::egress::{Resolution, WriteInfo, WriteState};

use crate::entry::{Dispute, Entry, Guard, LedgerMark};
use crate::guards::{Guards, Verdict};
use crate::refusal::Refusal;
use crate::resemblance::Endpoints;

/// Their numbers must fit into a manifest.
const MAX_ENTRIES: usize = 10_000;
const MAX_DEFERRED: usize = 256;
/// Each costs a fork one commit.
const MAX_WITNESSES: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    New(Entry),
    Replay(Entry),
}

/// The start of an instance.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// The name of the sandbox, for the commands that refusals advise.
    pub sandbox: String,
    pub epoch: u64,
    /// The mark of its newest checkpoint.
    pub mark: LedgerMark,
    /// The number at which a transaction begins that defers writes and can still commit.
    pub first_deferred: Option<u64>,
}

/// The consequence of a restore for an entry that no write can repeat.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Aftermath {
    /// The restored sandbox may open this connection again.
    Reconnect,
    /// The restored sandbox has not asked for this deferred write.
    Drop,
    /// A rollback has dropped this deferred write, and the restored sandbox has asked for it.
    Requeue,
    /// The same, but its transaction has ended.
    Lost,
}

/// Selects the entries that a fork of the checkpoint with `mark` inherits: those that guard it, and
/// those that show the endpoints of its background processes.
pub fn select_inherited(mut entries: Vec<Entry>, mark: &LedgerMark) -> Vec<Entry> {
    entries.retain(Entry::may_have_left);
    let writes = entries
        .iter()
        .filter(|e| e.info.state != WriteState::Opaque);
    let mut witnesses = Vec::from_iter(Endpoints::survey(writes).list_witnesses());
    witnesses.sort_unstable_by(|a, b| b.cmp(a));
    witnesses.truncate(MAX_WITNESSES);
    entries.retain(|e| e.is_in_doubt() || !mark.has_seen(e) || witnesses.contains(&e.info.number));
    entries
}

/// A response that was replayed while commands ran.
#[derive(Debug)]
struct Replay {
    /// Those of the commands that still run.
    commands: Vec<String>,
    /// No new write has left for its host since.
    is_current: bool,
}

#[derive(Debug, Default)]
pub struct Book {
    start: Start,
    entries: BTreeMap<u64, Entry>,
    last: u64,
    /// `last` at the newest capture.
    marked: u64,
    unseen: BTreeMap<u64, Guard>,
    /// The number of clients that wait for each entry, or use its connection.
    open: BTreeMap<u64, usize>,
    /// The commands of unseen entries that have succeeded since the restore.
    succeeded: BTreeSet<String>,
    /// The commands that a restore has set going, and for which no request may wait yet.
    resumed: Vec<String>,
    replays: BTreeMap<u64, Replay>,
    /// The entries whose disputes the store lacks.
    unsaved: BTreeSet<u64>,
}

impl Book {
    pub fn new(entries: Vec<Entry>, start: Start) -> Self {
        let mut book = Self::default();
        let mut sent_here = Vec::new();
        for mut entry in entries {
            let number = entry.info.number;
            match start.mark.find_guard(&entry) {
                _ if entry.info.state == WriteState::NotSent || entry.was_denied() => {}
                Some(_) if entry.delivered_in == start.epoch => sent_here.push(number),
                guard => book.unseen.extend(guard.map(|guard| (number, guard))),
            }
            if start.mark.is_disputed(number) {
                entry.dispute.get_or_insert_with(|| Dispute {
                    reason: "a write was refused because of it".into(),
                    ..Dispute::default()
                });
            }
            book.last = book.last.max(number);
            book.entries.insert(number, entry);
        }
        book.last = book.last.max(start.mark.last);
        (book.marked, book.start) = (book.last, start);
        book.note_earlier_daemon(&sent_here);
        book
    }

    /// Ends the replays that the writes of an adopted instance have made out of date.
    fn note_earlier_daemon(&mut self, sent: &[u64]) {
        if sent.is_empty() || self.unseen.is_empty() {
            return;
        }
        let endpoints = Endpoints::survey(self.entries.values());
        let sent = sent.iter().map(|number| &self.entries[number]);
        for new in sent.filter(|e| !e.was_replayed && e.info.state != WriteState::Opaque) {
            for (number, guard) in &mut self.unseen {
                let (old, new) = (&self.entries[number].info, &new.info);
                guard.replays &= old.host != new.host || endpoints.have_other_senders(old, new);
            }
        }
    }

    fn guards(&self) -> Guards<'_> {
        Guards {
            sandbox: &self.start.sandbox,
            entries: &self.entries,
            unseen: &self.unseen,
            open: &self.open,
        }
    }

    /// Takes the connections and the deferred writes that the restore has affected.
    pub(crate) fn take_aftermath(&mut self) -> Vec<(WriteInfo, Aftermath)> {
        let mut taken = Vec::new();
        for (number, Entry { info, .. }) in &self.entries {
            let is_queued = self.start.first_deferred.is_some_and(|n| n <= *number);
            let aftermath = match info.state {
                WriteState::Opaque => self.unseen.remove(number).map(|_| Aftermath::Reconnect),
                WriteState::Deferred => self.unseen.remove(number).map(|_| Aftermath::Drop),
                WriteState::NotSent if !self.start.mark.has_accepted(*number) => None,
                WriteState::NotSent if is_queued => Some(Aftermath::Requeue),
                WriteState::NotSent => Some(Aftermath::Lost),
                WriteState::Unknown | WriteState::Answered => None,
            };
            taken.extend(aftermath.map(|aftermath| (info.clone(), aftermath)));
        }
        taken
    }

    pub fn list_entries(&self) -> Vec<Entry> {
        let describe = |entry: &Entry| Entry {
            info: self.describe_entry(entry),
            ..entry.clone()
        };
        self.entries.values().map(describe).collect()
    }

    /// Lists the writes that wait for a decision.
    pub fn list_waiting(&self) -> impl Iterator<Item = WriteInfo> {
        let entries = self.entries.values();
        let waiting = entries.filter(|entry| self.find_wait(entry).is_some());
        waiting.map(|entry| self.describe_entry(entry))
    }

    fn describe_entry(&self, entry: &Entry) -> WriteInfo {
        let info = &entry.info;
        WriteInfo {
            unseen: self.unseen.contains_key(&info.number) && info.resolution.is_none(),
            waiting: self.find_wait(entry).map(String::from),
            ..info.clone()
        }
    }

    /// Returns why an entry waits for a decision, if it does.
    fn find_wait<'a>(&self, entry: &'a Entry) -> Option<&'a str> {
        let (number, is_in_doubt) = (entry.info.number, entry.is_in_doubt());
        if !(is_in_doubt || entry.is_disputed()) || self.is_open(number) {
            return None;
        }
        let guard = self.unseen.get(&number);
        if is_in_doubt && (entry.is_disputed() || guard != Some(&Guard::SETTLED)) {
            return Some("its outcome is unknown");
        }
        let holds = guard.is_some() || entry.has_failed_commit();
        let dispute = entry.dispute.as_ref().filter(|_| holds)?;
        Some(&dispute.reason)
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
        for key in &self.resumed {
            if !new.info.commands.contains(key) {
                new.info.commands.insert(0, key.clone());
            }
        }
        let verdict = if new.info.state == WriteState::Opaque {
            let earlier = self.find_connection(&new.info);
            earlier.map_or(Verdict::Send(Vec::new()), Verdict::Replay)
        } else {
            self.guards().judge(&new)
        };
        match verdict {
            Verdict::Replay(number) => {
                if new.info.state != WriteState::Opaque && !new.info.commands.is_empty() {
                    let replay = Replay {
                        commands: new.info.commands,
                        is_current: true,
                    };
                    self.replays.insert(number, replay);
                }
                Ok(Admission::Replay(self.reopen_entry(number)))
            }
            Verdict::Send(outdated) => {
                self.check_limits(&new)?;
                for (number, replay) in &mut self.replays {
                    let old = self.entries.get(number);
                    replay.is_current &= old.is_some_and(|old| old.info.host != new.info.host);
                }
                for number in outdated {
                    self.unseen.entry(number).and_modify(|g| g.replays = false);
                }
                self.last += 1;
                (new.info.number, new.version) = (self.last, 1);
                self.open.insert(self.last, 1);
                self.entries.insert(self.last, new.clone());
                Ok(Admission::New(new))
            }
            Verdict::Refuse(refusal, disputes) => {
                for (number, dispute) in disputes {
                    let entry = self.entries.get_mut(&number).expect("a judged entry");
                    if entry.dispute.as_ref() != Some(&dispute) {
                        entry.dispute = Some(dispute);
                        self.unsaved.insert(number);
                    }
                }
                Err(refusal)
            }
        }
    }

    fn reopen_entry(&mut self, number: u64) -> Entry {
        self.unseen.remove(&number);
        *self.open.entry(number).or_default() += 1;
        let entry = self.entries.get_mut(&number).expect("a judged entry");
        (entry.was_replayed, entry.dispute) = (true, None);
        entry.clone()
    }

    /// Takes the numbers of the entries that refusals have changed.
    pub(crate) fn take_unsaved(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unsaved)
    }

    /// One committed entry stands for all connections to a server between two captures.
    fn find_connection(&self, new: &WriteInfo) -> Option<u64> {
        let is_same =
            |old: &WriteInfo| (old.state, &old.host, old.port) == (new.state, &new.host, new.port);
        let mut recent = self.entries.range(self.marked + 1..);
        let same = recent.find(|(_, e)| e.delivered_in > 0 && is_same(&e.info));
        same.map(|(number, _)| *number)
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
        self.unseen.insert(number, Guard::EXPECTED);
    }

    pub(crate) fn find_entry(&mut self, number: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&number)
    }

    /// Notes a command that runs without a request, until the next command ends.
    pub(crate) fn resume_command(&mut self, key: &str) {
        self.resumed.push(key.to_owned());
    }

    /// Settles and returns the unseen writes whose commands have all succeeded without them.
    pub(crate) fn end_command(&mut self, key: &str, has_succeeded: bool) -> Vec<WriteInfo> {
        self.resumed.clear();
        self.end_replays(key, has_succeeded);
        let unseen = self.guards().list_undecided();
        let own = unseen.filter(|(old, _)| old.info.commands.iter().any(|own| own == key));
        let mut own = Vec::from_iter(own);
        if !has_succeeded || own.is_empty() {
            return Vec::new();
        }
        let endpoints = Endpoints::survey(self.entries.values());
        own.retain(|(old, guard)| *guard != Guard::SETTLED && !endpoints.is_background(&old.info));
        // A program may end with 0 after a refusal, and its agent will try again all the same.
        if own.iter().any(|(old, _)| old.is_disputed()) {
            return Vec::new();
        }
        let mut settled = Vec::from_iter(own.into_iter().map(|(old, _)| old.info.clone()));
        self.succeeded.insert(key.to_owned());
        settled.retain(|info| info.commands.iter().all(|c| self.succeeded.contains(c)));
        let guards = settled.iter().map(|info| (info.number, Guard::SETTLED));
        self.unseen.extend(guards);
        settled
    }

    /// A command that fails halfway through a repetition will be tried again from its start. So the
    /// writes that it has repeated are unseen again, like those that it has not reached.
    fn end_replays(&mut self, key: &str, has_succeeded: bool) {
        let mut ended = Vec::new();
        self.replays.retain(|number, replay| {
            replay.commands.retain(|command| command != key);
            ended.extend((replay.commands.is_empty()).then_some((*number, replay.is_current)));
            !replay.commands.is_empty()
        });
        if has_succeeded || ended.is_empty() {
            return;
        }
        let endpoints = Endpoints::survey(self.entries.values());
        let expected = self.guards().list_undecided();
        let unreached =
            expected.filter(|(old, guard)| guard.is_wide && !endpoints.is_background(&old.info));
        let unfinished = BTreeSet::from_iter(unreached.map(|(old, _)| &old.info.commands));
        ended.retain(|(number, _)| {
            self.entries.get(number).is_some_and(|old| {
                unfinished.contains(&old.info.commands)
                    && !old.was_deferred
                    && !endpoints.is_background(&old.info)
            })
        });
        for (number, is_current) in ended {
            let guard = if is_current {
                Guard::CUT
            } else {
                Guard::SETTLED
            };
            self.unseen.entry(number).or_insert(guard);
        }
    }

    /// Finds a later write with other content to the path of an entry, which may have undone it.
    pub(crate) fn find_overwrite(&self, number: u64) -> Option<u64> {
        let first = self.entries.get(&number)?;
        let later = self.unseen.range(number + 1..);
        let same = later.map(|(n, _)| &self.entries[n]).find(|later| {
            let (a, b) = (&first.info, &later.info);
            let replaces = a.method != "POST" || b.method != "POST";
            replaces && (&a.host, &a.path) == (&b.host, &b.path) && !first.is_equal(later)
        });
        same.map(|later| later.info.number)
    }

    pub(crate) fn take_mark(&mut self) -> LedgerMark {
        self.marked = self.last;
        self.unseen
            .retain(|n, _| self.entries[n].info.resolution != Some(Resolution::Repeat));
        let mut mark = LedgerMark::new(self.last);
        for (number, entry) in &self.entries {
            let open = self.is_open(*number).then_some(Guard::CUT);
            mark.add_entry(entry, self.unseen.get(number).copied().or(open));
        }
        mark
    }

    /// Removes the entries that the marks of all kept checkpoints have seen.
    pub(crate) fn take_expired(&mut self, marks: &[LedgerMark]) -> Vec<Entry> {
        let last = marks.iter().map(|mark| mark.last).min().unwrap_or(0);
        let listed = marks.iter().flat_map(LedgerMark::list_unseen);
        let needed = BTreeSet::from_iter(listed.chain(self.unseen.keys()).chain(self.open.keys()));
        let unseen = self.guards().list_undecided().map(|(old, _)| old);
        let waiting = unseen.filter(|old| old.is_disputed() && !old.info.commands.is_empty());
        let waiting_commands = BTreeSet::from_iter(waiting.map(|old| &old.info.commands));
        let mut expired = Vec::from_iter(self.entries.range(..=last).map(|(_, e)| e.clone()));
        expired.retain(|e| {
            !needed.contains(&e.info.number)
                && !waiting_commands.contains(&e.info.commands)
                && !e.is_in_doubt()
                && e.info.state != WriteState::Deferred
        });
        for entry in &expired {
            self.entries.remove(&entry.info.number);
        }
        expired
    }
}
