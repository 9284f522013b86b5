//! The work that sandboxes do in the model, and the server that counts it.

use std::collections::{BTreeMap, BTreeSet};

/// The way in which a piece of work becomes a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flavor {
    /// Each attempt has the same bytes.
    Plain,
    IdInBody,
    IdInPath,
    /// Each attempt has a new path without a digit.
    NameInPath,
    /// Equal to all other work that sets this flag.
    SetFlag,
    /// The opposite, at the same path or at another.
    ClearFlag,
    Beat,
}

/// Something that an agent wants to happen once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Work {
    pub(super) id: u64,
    pub(super) flavor: Flavor,
    /// Chooses the path, or the flag.
    pub(super) place: u64,
    /// The ledger can keep its response.
    pub(super) is_kept: bool,
    /// Its program reads first, and sends nothing if the effect is there.
    pub(super) looks_first: bool,
}

fn spell(number: u64) -> String {
    let letter = |digit: u8| char::from(digit - b'0' + b'a');
    number.to_string().bytes().map(letter).collect()
}

impl Work {
    pub(super) fn of_beat(number: u64) -> Self {
        Self {
            id: u64::MAX - number,
            flavor: Flavor::Beat,
            place: 0,
            is_kept: true,
            looks_first: false,
        }
    }

    pub(super) fn build_request(self, attempt: u64) -> String {
        let (path, text) = (spell(self.place), spell(self.id));
        match (self.flavor, self.place) {
            (Flavor::Plain, _) => format!("POST /{path} {text}"),
            (Flavor::IdInBody, _) => format!("POST /{path} {text}{attempt}"),
            (Flavor::IdInPath, _) => format!("POST /{path}/{attempt} {text}"),
            (Flavor::NameInPath, _) => format!("POST /{path}/{} {text}", spell(attempt)),
            (Flavor::SetFlag, _) => format!("PUT /flag/{path} on"),
            (Flavor::ClearFlag, 0) => format!("PUT /flag/{path} off"),
            (Flavor::ClearFlag, _) => format!("DELETE /flag/{path} off"),
            (Flavor::Beat, _) => format!("POST /beat at{attempt}"),
        }
    }

    pub(super) fn find_flag_value(self) -> Option<bool> {
        matches!(self.flavor, Flavor::SetFlag | Flavor::ClearFlag)
            .then_some(self.flavor == Flavor::SetFlag)
    }
}

#[derive(Default)]
pub(super) struct Server {
    arrived: BTreeSet<u64>,
    /// Work that has arrived, and that a restore has made its sandbox forget or fail.
    guarded: BTreeSet<u64>,
    flags: [bool; 3],
    pub(super) violations: Vec<String>,
}

impl Server {
    pub(super) fn has(&self, work: Work) -> bool {
        self.arrived.contains(&work.id)
    }

    pub(super) fn shows_effect(&self, work: Work) -> bool {
        let flag = self.flags[work.place as usize];
        work.find_flag_value()
            .map_or(self.has(work), |value| value == flag)
    }

    pub(super) fn receive(&mut self, work: Work) {
        if self.guarded.contains(&work.id) {
            self.violations.push(format!("doubled: {work:?}"));
        }
        self.arrived.insert(work.id);
        if let Some(value) = work.find_flag_value() {
            self.flags[work.place as usize] = value;
        }
    }

    /// From now on, the work must not arrive again. Returns whether that is new.
    pub(super) fn guard(&mut self, work: Work) -> bool {
        self.has(work) && self.guarded.insert(work.id)
    }

    /// A person has decided about the work, or its program has got its response.
    pub(super) fn release(&mut self, work: Work) {
        self.guarded.remove(&work.id);
    }

    /// Checks the work that got the response of `first`. New work that equals lost work takes its
    /// place, but only if `first` has not been undone by a write that the sandbox knows.
    pub(super) fn check_replay(&mut self, work: Work, first: Work, is_undone: bool) {
        let is_other = work.id != first.id;
        if is_other && (is_undone || work.find_flag_value().is_none()) {
            self.violations
                .push(format!("swallowed: {work:?} got the response of {first:?}"));
        }
        self.arrived.insert(work.id);
        self.release(first);
    }

    /// Checks that a commit has sent exactly the work whose status 202 its sandbox has seen.
    pub(super) fn check_commit(&mut self, accepted: &BTreeSet<u64>, sent: &BTreeMap<u64, Work>) {
        if !sent.keys().eq(accepted) {
            self.violations.push(format!(
                "commit: {accepted:?} were accepted, and {sent:?} sent"
            ));
        }
    }
}
