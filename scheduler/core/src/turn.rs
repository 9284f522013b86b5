//! The turn machine: when a sandbox may be captured, and when its agents may have their answers.
//! The host's `sandbox/order.rs` drives it.
//!
//! A sandbox is captured at *boundaries*: the end of a command, or a request of an agent to its
//! model. Boundaries of one sandbox follow one another, in the order in which they came. Three
//! rules keep every checkpoint restorable:
//!
//! - No byte of an answer passes before the boundary of its request is captured.
//! - An agent may act on an answer once that boundary is committed and the answer is journaled.
//! - No capture begins while an answer is on its way: a copy with half an answer does harm.
//!
//! [`TurnLimits`] and [`Durability::Captured`] relax these rules.
//!
//! The caller asks with the `try_` functions, again after every change and at
//! [`TurnMachine::next_deadline`]. Time is an argument, in microseconds of the caller's clock.

use std::collections::{BTreeMap, VecDeque};

/// A boundary, numbered in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BoundaryId(u64);

/// An answer that an agent waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AnswerId(BoundaryId);

/// Bounds on waiting, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnLimits {
    /// An agent gets its answer after so long, even without a checkpoint. `None` means no limit.
    pub checkpoint: Option<u64>,
    /// A capture begins after so long, even if an agent still reads its answer.
    pub answer: u64,
}

/// The state in which an agent may act on its answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The checkpoint is in memory. A host that dies now takes the turn with it.
    Captured,
    /// The checkpoint is committed, and the answer journaled.
    Committed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Capturing,
    Committing,
}

#[derive(Debug)]
struct Answer {
    /// The start of the agent's present wait. The time in which the model thinks does not count.
    waiting_since: Option<u64>,
    is_journaled: bool,
    /// The time at which the answer began to pass to the agent.
    passing_since: Option<u64>,
}

/// The boundaries and answers of one sandbox.
#[derive(Debug)]
pub struct TurnMachine {
    limits: TurnLimits,
    durability: Durability,
    next: u64,
    /// Only the first one can be beyond [`Phase::Waiting`].
    boundaries: VecDeque<(BoundaryId, Phase)>,
    answers: BTreeMap<AnswerId, Answer>,
}

impl TurnMachine {
    pub fn new(limits: TurnLimits, durability: Durability) -> Self {
        Self {
            limits,
            durability,
            next: 0,
            boundaries: VecDeque::new(),
            answers: BTreeMap::new(),
        }
    }

    /// Queues a boundary. Every boundary is ended with [`Self::end_boundary`].
    pub fn add_boundary(&mut self) -> BoundaryId {
        let id = BoundaryId(self.next);
        self.next += 1;
        self.boundaries.push_back((id, Phase::Waiting));
        id
    }

    /// Begins the capture of a boundary, if it is first in the queue and no answer is on its way.
    pub fn try_capture(&mut self, id: BoundaryId, now: u64) -> bool {
        let may_begin = !self.is_answer_passing(now);
        match self.boundaries.front_mut() {
            Some((first, phase @ Phase::Waiting)) if *first == id && may_begin => {
                *phase = Phase::Capturing;
                true
            }
            _ => false,
        }
    }

    /// The sandbox is captured and runs on. Its agents may get answers again.
    pub fn end_capture(&mut self, id: BoundaryId) {
        if let Some((first, phase @ Phase::Capturing)) = self.boundaries.front_mut()
            && *first == id
        {
            *phase = Phase::Committing;
        }
    }

    /// Ends a boundary in any phase: it is committed, has failed, or nobody wants it any more.
    pub fn end_boundary(&mut self, id: BoundaryId) {
        self.boundaries.retain(|(other, _)| *other != id);
    }

    /// Notes that the request of an agent led to this boundary. Every answer is ended with
    /// [`Self::end_answer`].
    pub fn add_answer(&mut self, boundary: BoundaryId) -> AnswerId {
        let answer = Answer {
            waiting_since: None,
            is_journaled: false,
            passing_since: None,
        };
        self.answers.insert(AnswerId(boundary), answer);
        AnswerId(boundary)
    }

    /// Returns whether an answer may begin to pass to its agent; its end waits for `may_act`. The
    /// first call says that the model has begun to answer.
    pub fn try_pass(&mut self, id: AnswerId, now: u64) -> bool {
        let first = self.boundaries.front().map(|(_, phase)| *phase);
        let is_captured = self.find_phase(id.0).is_none_or(|p| p == Phase::Committing);
        // A waiting capture goes before any answer that has not begun to pass.
        let is_free = is_captured && first.is_none_or(|p| p == Phase::Committing);
        let is_behind_answer = first == Some(Phase::Waiting) && self.is_answer_passing(now);
        let is_late = self.is_late(id, now);
        let Some(answer) = self.answers.get_mut(&id) else {
            return false;
        };
        // Time behind another answer does not count: answers that overlap would starve captures.
        let wait_counts = !is_free && !is_behind_answer;
        answer.waiting_since = wait_counts.then(|| answer.waiting_since.unwrap_or(now));
        if is_free || wait_counts && is_late {
            answer.passing_since.get_or_insert(now);
        }
        answer.passing_since.is_some()
    }

    /// Notes that the model has completed an answer. An answer that is late is not held again.
    pub fn begin_journaling(&mut self, id: AnswerId, now: u64) {
        if let Some(answer) = self.answers.get_mut(&id) {
            answer.waiting_since.get_or_insert(now);
        }
    }

    /// Notes that an answer is journaled, or that the caller has given up journaling it.
    pub fn end_journaling(&mut self, id: AnswerId) {
        if let Some(answer) = self.answers.get_mut(&id) {
            answer.is_journaled = true;
        }
    }

    /// Returns whether the agent may act on an answer.
    pub fn may_act(&self, id: AnswerId, now: u64) -> bool {
        self.is_settled(id) || self.is_late(id, now)
    }

    /// Returns whether the commits that an answer waits for are over.
    pub fn is_settled(&self, id: AnswerId) -> bool {
        let phase = self.find_phase(id.0);
        let is_journaled = self.answers.get(&id).is_some_and(|a| a.is_journaled);
        match self.durability {
            Durability::Captured => phase.is_none_or(|phase| phase == Phase::Committing),
            Durability::Committed => phase.is_none() && is_journaled,
        }
    }

    /// Ends an answer: the agent has it all, or is gone.
    pub fn end_answer(&mut self, id: AnswerId) {
        self.answers.remove(&id);
    }

    /// Returns whether an agent has waited too long for its checkpoint.
    fn is_late(&self, id: AnswerId, now: u64) -> bool {
        let since = self.answers.get(&id).and_then(|a| a.waiting_since);
        let limit = self.limits.checkpoint;
        since
            .zip(limit)
            .is_some_and(|(at, limit)| now >= at + limit)
    }

    /// Returns when the result of a `try_` function may change without another event.
    pub fn next_deadline(&self, now: u64) -> Option<u64> {
        let deadlines = self.answers.values().flat_map(|answer| {
            let late = answer.waiting_since.zip(self.limits.checkpoint);
            let late = late.map(|(since, limit)| since + limit);
            let slow = answer.passing_since.map(|since| since + self.limits.answer);
            [late, slow]
        });
        deadlines.flatten().filter(|at| *at > now).min()
    }

    /// Returns whether an agent may hold a part of an answer.
    pub fn is_answer_passing(&self, now: u64) -> bool {
        let mut passing = self.answers.values().filter_map(|a| a.passing_since);
        passing.any(|since| now < since + self.limits.answer)
    }

    /// Returns the phase of a boundary, or `None` if it has ended.
    fn find_phase(&self, id: BoundaryId) -> Option<Phase> {
        let found = self.boundaries.iter().find(|(other, _)| *other == id);
        found.map(|(_, phase)| *phase)
    }
}
