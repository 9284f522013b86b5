//! A sandbox of the model with its book and its checkpoints. It does to the book what `ledger`,
//! `writes` and the host do, and tells the server which work a restore has affected.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::api::egress::{Resolution, WriteState};

use super::judge::{Flavor, Server, Work};
use super::{Admission, Aftermath, Book, Start, build_entry, select_inherited};
use crate::entry::{Entry, LedgerMark};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Sent,
    Replayed,
    Refused,
}

/// The state of the sandbox, as its checkpoints have it.
#[derive(Clone, Default)]
pub(super) struct State {
    /// The next step of the running command.
    pub(super) step: usize,
    pub(super) beats: u64,
    /// The entries whose outcome the sandbox has seen.
    seen: BTreeSet<u64>,
    /// The work that got the status 202 in the open transaction.
    accepted: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) state: State,
    pub(super) server: Server,
    pub(super) log: Vec<String>,
    /// The number of each [`Outcome`].
    pub(super) outcomes: [u64; 3],
    book: Book,
    epoch: u64,
    checkpoints: Vec<(State, LedgerMark)>,
    /// The first number of the open transaction.
    first_deferred: Option<u64>,
    /// The work of each entry.
    works: BTreeMap<u64, Work>,
    /// The entries that have left, and that a restore has made the sandbox forget.
    forgotten: BTreeSet<u64>,
}

impl World {
    pub(super) fn new() -> Self {
        let mut world = Self::default();
        world.restore(State::default(), LedgerMark::default(), Vec::new());
        world.take_checkpoint();
        world
    }

    /// Passes one attempt of a piece of work through the book.
    pub(super) fn write(
        &mut self,
        work: Work,
        attempt: u64,
        commands: &[&str],
        fate: (bool, bool),
    ) -> Outcome {
        let request = work.build_request(attempt);
        let mut new = build_entry(&request, commands);
        if self.first_deferred.is_some() {
            (new.info.state, new.was_deferred) = (WriteState::Deferred, true);
        }
        let (outcome, detail) = match self.book.admit(new) {
            Ok(Admission::New(entry)) => (self.send(work, &entry, fate), entry.info.to_string()),
            Ok(Admission::Replay(entry)) => (self.replay(work, &entry), entry.info.to_string()),
            Err(refusal) => {
                self.check_refusal(work, &refusal.text);
                (Outcome::Refused, refusal.text)
            }
        };
        self.outcomes[outcome as usize] += 1;
        let line = format!(
            "{commands:?} work {}: {request}: {outcome:?}, {detail}",
            work.id
        );
        self.log.push(line);
        outcome
    }

    fn send(&mut self, work: Work, entry: &Entry, (arrives, is_answered): (bool, bool)) -> Outcome {
        let number = entry.info.number;
        self.works.insert(number, work);
        if entry.was_deferred {
            self.state.accepted.insert(work.id);
        } else if arrives {
            self.server.receive(work);
        }
        if is_answered && !entry.was_deferred {
            let entry = self.book.find_entry(number).unwrap();
            (entry.info.state, entry.has_response) = (WriteState::Answered, work.is_kept);
        }
        self.deliver(number);
        Outcome::Sent
    }

    fn replay(&mut self, work: Work, entry: &Entry) -> Outcome {
        let (number, first) = (entry.info.number, self.works[&entry.info.number]);
        let is_opposite = |(later, other): (&u64, &Work)| {
            let undoes = other.find_flag_value().is_some() && other.flavor != first.flavor;
            undoes && other.place == first.place && self.state.seen.contains(later)
        };
        let mut later = self.works.range(number + 1..);
        let is_undone = later.any(|(n, work)| !self.is_replay(*n) && is_opposite((n, work)));
        self.server.check_replay(work, first, is_undone);
        self.works.insert(number, work);
        self.deliver(number);
        Outcome::Replayed
    }

    fn is_replay(&self, number: u64) -> bool {
        self.forgotten.contains(&number)
    }

    fn deliver(&mut self, number: u64) {
        self.book.find_entry(number).unwrap().delivered_in = self.epoch;
        self.book.close(number);
        self.state.seen.insert(number);
    }

    /// A refusal names a write that is shown as waiting, or that a person has resolved.
    fn check_refusal(&mut self, work: Work, text: &str) {
        let named = text.split_once("write resolve box ").and_then(|(_, rest)| {
            let number: u64 = rest.split(' ').next()?.parse().ok()?;
            let mut entries = self.book.list_entries().into_iter();
            entries.find(|entry| entry.info.number == number)
        });
        let Some(named) = named.filter(|e| e.info.waiting.is_some() || e.info.resolution.is_some())
        else {
            return self.server.violations.push(format!("no way on: {text}"));
        };
        if self.works[&named.info.number].flavor == Flavor::Beat && work.flavor != Flavor::Beat {
            self.server
                .violations
                .push(format!("blocked by a heartbeat: {text}"));
        }
    }

    /// Returns whether work was refused because a restore has made the sandbox forget it. The
    /// ledger must then also know the work that its command did `before`.
    pub(super) fn waits_since_restore(&self, work: Work, before: &[Work]) -> bool {
        let entries = self.book.list_entries();
        let waiting = entries.iter().find(|Entry { info, .. }| {
            self.works[&info.number] == work && info.unseen && info.waiting.is_some()
        });
        let Some(waiting) = waiting else { return false };
        let is_of_command = |work: &Work| {
            let mut own = entries
                .iter()
                .filter(|e| self.works[&e.info.number] == *work);
            own.any(|e| e.info.commands == waiting.info.commands && e.info.resolution.is_none())
        };
        before.iter().all(is_of_command)
    }

    pub(super) fn end_command(&mut self, key: &str, has_succeeded: bool) {
        self.log
            .push(format!("{key} ends; success: {has_succeeded}"));
        self.book.end_command(key, has_succeeded);
        self.state.step = 0;
        self.take_checkpoint();
    }

    pub(super) fn take_checkpoint(&mut self) {
        self.log
            .push(format!("checkpoint {}", self.checkpoints.len()));
        self.checkpoints
            .push((self.state.clone(), self.book.take_mark()));
    }

    pub(super) fn count_checkpoints(&self) -> usize {
        self.checkpoints.len()
    }

    /// Returns the first checkpoint from this one on that lies between two commands.
    pub(super) fn find_end_of_command(&self, from: usize) -> usize {
        let mut later = from..self.checkpoints.len();
        later.find(|n| self.checkpoints[*n].0.step == 0).unwrap()
    }

    fn restore(&mut self, state: State, mark: LedgerMark, entries: Vec<Entry>) {
        self.epoch += 1;
        for entry in entries.iter().filter(|entry| entry.may_have_left()) {
            let (number, work) = (entry.info.number, self.works[&entry.info.number]);
            if !state.seen.contains(&number) && entry.info.resolution.is_none() {
                self.forgotten.insert(number);
                self.server.guard(work);
            }
        }
        let start = Start {
            sandbox: "box".into(),
            epoch: self.epoch,
            mark,
            first_deferred: self.first_deferred,
        };
        (self.state, self.book) = (state, Book::new(entries, start));
        for (info, aftermath) in self.book.take_aftermath() {
            self.book.find_entry(info.number).unwrap().info.state = match aftermath {
                Aftermath::Drop => WriteState::NotSent,
                Aftermath::Requeue => WriteState::Deferred,
                Aftermath::Lost | Aftermath::Reconnect => info.state,
            };
        }
    }

    pub(super) fn fail_over(&mut self) {
        self.log.push("failover".into());
        let (state, mark) = self.checkpoints.last().unwrap().clone();
        self.restore(state, mark, self.book.list_entries());
    }

    pub(super) fn roll_back(&mut self, target: usize) {
        self.log.push(format!("rollback to {target}"));
        let (state, mark) = self.checkpoints[target].clone();
        self.restore(state, mark, self.book.list_entries());
        self.take_checkpoint();
    }

    /// Goes on in a fork, which has no older checkpoint.
    pub(super) fn fork(&mut self, target: usize) {
        self.log.push(format!("fork at {target}"));
        let (state, mark) = self.checkpoints[target].clone();
        let entries = select_inherited(self.book.list_entries(), &mark);
        self.checkpoints.fill((state.clone(), mark.clone()));
        self.restore(state, mark, entries);
    }

    /// Returns the checkpoint at which the transaction begins.
    pub(super) fn begin_transaction(&mut self) -> usize {
        self.log.push("transaction".into());
        self.state.accepted.clear();
        self.take_checkpoint();
        self.first_deferred = Some(self.checkpoints.last().unwrap().1.last + 1);
        self.checkpoints.len() - 1
    }

    pub(super) fn commit_transaction(&mut self) {
        self.log.push("commit".into());
        self.take_checkpoint();
        let mut sent = BTreeMap::new();
        for Entry { info, .. } in self.book.list_entries() {
            if info.state == WriteState::Deferred {
                let (work, entry) = (self.works[&info.number], self.book.find_entry(info.number));
                let info = &mut entry.unwrap().info;
                (info.state, info.status) = (WriteState::Answered, Some(200));
                self.server.receive(work);
                sent.insert(work.id, work);
            }
        }
        self.server.check_commit(&self.state.accepted, &sent);
        self.first_deferred = None;
    }

    pub(super) fn abort_transaction(&mut self, begin: usize) {
        self.first_deferred = None;
        self.roll_back(begin);
    }

    /// A person decides about all waiting writes, and so about their commands.
    pub(super) fn decide(&mut self, may_repeat: bool) {
        let resolution = if may_repeat {
            Resolution::Repeat
        } else {
            Resolution::Done
        };
        let entries = self.book.list_entries();
        for Entry { info, .. } in entries.iter().filter(|e| e.info.waiting.is_some()) {
            self.log.push(format!("{info} is resolved: {resolution:?}"));
            self.book.find_entry(info.number).unwrap().info.resolution = Some(resolution);
            self.server.release(self.works[&info.number]);
        }
    }
}
