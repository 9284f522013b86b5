//! The turn machine: when a sandbox may be captured, and when its agents may have their answers.
//! The host's `sandbox/order.rs` drives it. `docs/design/62-model-proxy.md` has the reasons.
//!
//! A sandbox is captured at *boundaries*, one at a time. Three rules keep every checkpoint
//! restorable:
//!
//! - No capture begins while an answer is on its way: a copy with half an answer does harm.
//! - No byte of an answer passes before its checkpoint is captured. That is the checkpoint of its
//!   request, or the last one if another answer streams and so prevents a capture.
//! - An agent may act on an answer once that checkpoint is committed and the answer is journaled.
//!
//! [`TurnLimits`] and [`Durability::Captured`] relax these rules.
//!
//! The caller asks with the `try_` functions, again after every change and at
//! [`TurnMachine::next_deadline`]. Time is an argument, in microseconds of the caller's clock.

use std::collections::BTreeMap;

/// A burst of requests delays its capture by at most this many times [`TurnLimits::gather`].
const MAX_GATHERS: u64 = 25;
/// For a request or an interval, the hold grows by this fraction of its wait beyond the share time.
const HOLD_GROWTH_DIVISOR: u64 = 4;
/// Nothing is held beside a stream that has lasted this many holds: its end is not in sight.
const FUTILE_HOLDS: u64 = 3;

/// A boundary, numbered in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BoundaryId(u64);

/// An answer that an agent waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AnswerId(u64);

/// The occasion of a boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// A user waits for it: the end of a command, a pause or a move.
    Command,
    /// Requests of agents to their model.
    Request,
    /// The end of an interval without other boundaries.
    Interval,
}

/// Bounds on waiting, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnLimits {
    /// An agent gets its answer after so long, even without a checkpoint. `None` means no limit.
    pub checkpoint: Option<u64>,
    /// The capture for a command begins after so long, even if an agent still reads its answer.
    /// The capture for a request waits on, and is overdue.
    pub answer: u64,
    /// The capture for a request waits this long for further requests.
    pub gather: u64,
    /// After a request or an interval has waited so long for streams, new streams are held.
    pub share: u64,
    /// A held stream begins after at most so long.
    pub hold: u64,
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
struct Boundary {
    occasion: Occasion,
    phase: Phase,
    queued_at: u64,
    /// The arrival of its newest request.
    joined_at: u64,
}

impl Boundary {
    /// Returns when it stops waiting for further requests.
    fn gathered_at(&self, limits: &TurnLimits) -> u64 {
        let latest = self.queued_at + MAX_GATHERS * limits.gather;
        match self.occasion {
            Occasion::Request => latest.min(self.joined_at + limits.gather),
            Occasion::Command | Occasion::Interval => self.queued_at,
        }
    }

    /// Returns how long a stream that begins now is held for it.
    fn choose_hold(&self, limits: &TurnLimits, now: u64) -> u64 {
        let due_for = now.saturating_sub(self.queued_at + limits.share);
        match self.occasion {
            Occasion::Command => limits.hold,
            Occasion::Request | Occasion::Interval => {
                limits.hold.min(due_for / HOLD_GROWTH_DIVISOR)
            }
        }
    }
}

#[derive(Debug, Default)]
struct Answer {
    /// The boundary whose checkpoint it waits for. `None` if the last checkpoint will do.
    boundary: Option<BoundaryId>,
    /// The end of its hold beside streams. It is set when the model begins to answer.
    held_until: Option<u64>,
    /// The start of the agent's present wait. The time in which the model thinks does not count.
    waiting_since: Option<u64>,
    /// The time at which the answer began to pass to the agent.
    passing_since: Option<u64>,
    is_complete: bool,
    /// Its end is sent, but the agent does not read it.
    is_stalled: bool,
    is_journaled: bool,
    /// The capture for a command began although this answer was on its way.
    is_overrun: bool,
}

impl Answer {
    /// Returns whether it is on its way, and nobody can tell for how long.
    fn is_streaming(&self) -> bool {
        self.passing_since.is_some() && (!self.is_complete || self.is_stalled)
    }
}

/// The next step of an answer that has not begun to pass.
enum Passage {
    /// It waits for a capture that runs or is about to.
    AwaitCapture,
    /// It waits so that the streams that prevent a capture can run out.
    Hold,
    Pass,
}

/// The boundaries and answers of one sandbox.
#[derive(Debug)]
pub struct TurnMachine {
    limits: TurnLimits,
    durability: Durability,
    next: u64,
    /// At most one is beyond [`Phase::Waiting`].
    boundaries: BTreeMap<BoundaryId, Boundary>,
    answers: BTreeMap<AnswerId, Answer>,
}

impl TurnMachine {
    pub fn new(limits: TurnLimits, durability: Durability) -> Self {
        Self {
            limits,
            durability,
            next: 0,
            boundaries: BTreeMap::new(),
            answers: BTreeMap::new(),
        }
    }

    /// Queues a boundary. Every boundary is ended with [`Self::end_boundary`].
    pub fn add_boundary(&mut self, occasion: Occasion, now: u64) -> BoundaryId {
        self.next += 1;
        let boundary = Boundary {
            occasion,
            phase: Phase::Waiting,
            queued_at: now,
            joined_at: now,
        };
        self.boundaries.insert(BoundaryId(self.next), boundary);
        BoundaryId(self.next)
    }

    /// Begins the capture of a boundary, if it is the first one that no answer holds up.
    pub fn try_capture(&mut self, id: BoundaryId, now: u64) -> bool {
        let first = self.boundaries.iter().find(|(_, b)| self.is_ready(b, now));
        if self.find_active().is_some() || first.is_none_or(|(first, _)| *first != id) {
            return false;
        }
        for answer in self.answers.values_mut() {
            answer.is_overrun = answer.passing_since.is_some();
        }
        self.set_phase(id, Phase::Capturing);
        true
    }

    fn is_ready(&self, boundary: &Boundary, now: u64) -> bool {
        let holds_up = |since: u64| {
            let limit = since.min(boundary.queued_at) + self.limits.answer;
            boundary.occasion != Occasion::Command || now < limit
        };
        let mut passing = self.answers.values().filter_map(|a| a.passing_since);
        now >= boundary.gathered_at(&self.limits) && !passing.any(holds_up)
    }

    /// The sandbox is captured and runs on. Its agents may get answers again.
    pub fn end_capture(&mut self, id: BoundaryId) {
        if self.find_phase(Some(id)) == Some(Phase::Capturing) {
            self.set_phase(id, Phase::Committing);
        }
    }

    /// Ends a boundary in any phase: it is committed, has failed, or nobody wants it any more.
    pub fn end_boundary(&mut self, id: BoundaryId) {
        self.boundaries.remove(&id);
    }

    /// Returns whether any answer waits for the checkpoint of a boundary.
    pub fn is_awaited(&self, id: BoundaryId) -> bool {
        self.answers.values().any(|a| a.boundary == Some(id))
    }

    /// Adds the answer to a request, unless the capture of its boundary has begun. Every answer is
    /// ended with [`Self::end_answer`].
    pub fn try_join(&mut self, id: BoundaryId, now: u64) -> Option<AnswerId> {
        let boundary = self.boundaries.get_mut(&id);
        boundary.filter(|b| b.phase == Phase::Waiting)?.joined_at = now;
        Some(self.add_answer(Some(id)))
    }

    /// Adds an answer that needs no new checkpoint, since it is replayed to a restored agent.
    pub fn add_replay(&mut self) -> AnswerId {
        self.add_answer(None)
    }

    fn add_answer(&mut self, boundary: Option<BoundaryId>) -> AnswerId {
        self.next += 1;
        let answer = Answer {
            boundary,
            ..Answer::default()
        };
        self.answers.insert(AnswerId(self.next), answer);
        AnswerId(self.next)
    }

    /// Returns whether an answer may begin to pass to its agent; its end waits for `may_act`. The
    /// first call says that the model has begun to answer.
    pub fn try_pass(&mut self, id: AnswerId, now: u64) -> bool {
        let Some(answer) = self.answers.get(&id) else {
            return false;
        };
        if answer.passing_since.is_some() {
            return true;
        }
        let held_until = (answer.held_until).unwrap_or_else(|| now + self.choose_hold(now));
        let passage = self.choose_passage(answer, held_until, now);
        let is_late = self.is_late(id, now);
        let is_captured = self.find_phase(answer.boundary) != Some(Phase::Waiting);
        let active = self.find_active().map(|(id, _)| id);
        let answer = self.answers.get_mut(&id).expect("it was found above");
        answer.held_until = Some(held_until);
        match passage {
            Passage::AwaitCapture => {
                answer.waiting_since.get_or_insert(now);
                answer.passing_since = is_late.then_some(now);
            }
            Passage::Hold => answer.waiting_since = None,
            Passage::Pass => {
                (answer.waiting_since, answer.passing_since) = (None, Some(now));
                if !is_captured {
                    answer.boundary = active;
                }
            }
        }
        answer.passing_since.is_some()
    }

    fn choose_hold(&self, now: u64) -> u64 {
        let limits = &self.limits;
        let mut starts = self.answers.values().filter_map(|a| a.passing_since);
        let is_futile = starts.any(|since| now >= since + FUTILE_HOLDS * limits.hold);
        let holds = self.list_waiting().map(|b| b.choose_hold(limits, now));
        holds.max().filter(|_| !is_futile).unwrap_or(0)
    }

    fn choose_passage(&self, answer: &Answer, held_until: u64, now: u64) -> Passage {
        let active = self.find_active().map(|(_, phase)| phase);
        if active == Some(Phase::Capturing) {
            return Passage::AwaitCapture;
        }
        let needs_capture = self.find_phase(answer.boundary) == Some(Phase::Waiting);
        if !self.answers.values().any(Answer::is_streaming) {
            // A capture that can begin goes before any answer that has not begun to pass.
            if needs_capture || active.is_none() && self.list_waiting().next().is_some() {
                return Passage::AwaitCapture;
            }
            return Passage::Pass;
        }
        let must_succeed = self.limits.checkpoint.is_none();
        let is_blocked = needs_capture && must_succeed && self.is_overdue(now);
        if !answer.is_complete && now < held_until || is_blocked {
            Passage::Hold
        } else {
            Passage::Pass
        }
    }

    pub fn is_capturing(&self) -> bool {
        matches!(self.find_active(), Some((_, Phase::Capturing)))
    }

    /// Returns whether the capture that an answer waits for is over.
    pub fn is_captured(&self, id: AnswerId) -> bool {
        let phase = self.find_phase(self.answers.get(&id).and_then(|a| a.boundary));
        phase.is_none_or(|phase| phase == Phase::Committing)
    }

    /// Notes that the model has finished an answer.
    pub fn mark_complete(&mut self, id: AnswerId) {
        self.change_answer(id, |answer| answer.is_complete = true);
    }

    /// Notes that the agent waits for the end of an answer. A late answer is not held again.
    pub fn begin_journaling(&mut self, id: AnswerId, now: u64) {
        self.change_answer(id, |answer| _ = answer.waiting_since.get_or_insert(now));
    }

    /// Notes that an answer is journaled, or that the caller has given up journaling it.
    pub fn end_journaling(&mut self, id: AnswerId) {
        self.change_answer(id, |answer| answer.is_journaled = true);
    }

    /// Returns whether the agent may act on an answer.
    pub fn may_act(&self, id: AnswerId, now: u64) -> bool {
        self.is_settled(id) || self.is_late(id, now)
    }

    /// Returns whether the commits that an answer waits for are over.
    pub fn is_settled(&self, id: AnswerId) -> bool {
        let answer = self.answers.get(&id);
        let phase = self.find_phase(answer.and_then(|a| a.boundary));
        match self.durability {
            Durability::Captured => self.is_captured(id),
            Durability::Committed => phase.is_none() && answer.is_some_and(|a| a.is_journaled),
        }
    }

    /// Notes whether the agent leaves a complete answer unread. Nobody waits for a stalled one.
    pub fn set_stalled(&mut self, id: AnswerId, is_stalled: bool) {
        self.change_answer(id, |answer| answer.is_stalled = is_stalled);
    }

    /// Ends an answer: the agent has it all, or is gone.
    pub fn end_answer(&mut self, id: AnswerId) {
        self.answers.remove(&id);
    }

    /// Returns whether streams have kept a request from its checkpoint for too long.
    pub fn is_overdue(&self, now: u64) -> bool {
        let mut requests = (self.list_waiting()).filter(|b| b.occasion == Occasion::Request);
        requests.any(|b| now >= b.queued_at + self.limits.answer)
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
        let limits = &self.limits;
        let of_answers = self.answers.values().flat_map(|answer| {
            let late = answer.waiting_since.zip(limits.checkpoint);
            [
                late.map(|(since, limit)| since + limit),
                answer.passing_since.map(|since| since + limits.answer),
                answer.held_until,
            ]
        });
        let of_boundaries = (self.list_waiting())
            .flat_map(|b| [b.gathered_at(limits), b.queued_at + limits.answer]);
        let deadlines = of_answers.flatten().chain(of_boundaries);
        deadlines.filter(|at| *at > now).min()
    }

    /// Returns whether an answer has begun to pass since the present capture began.
    pub fn is_answer_passing(&self) -> bool {
        let mut answers = self.answers.values();
        answers.any(|a| a.passing_since.is_some() && !a.is_overrun)
    }

    fn list_waiting(&self) -> impl Iterator<Item = &Boundary> {
        let boundaries = self.boundaries.values();
        boundaries.filter(|b| b.phase == Phase::Waiting)
    }

    /// Finds the boundary that is being captured or committed.
    fn find_active(&self) -> Option<(BoundaryId, Phase)> {
        let mut phases = self.boundaries.iter().map(|(id, b)| (*id, b.phase));
        phases.find(|(_, phase)| *phase != Phase::Waiting)
    }

    /// Returns the phase of a boundary, or `None` if it has ended.
    fn find_phase(&self, id: Option<BoundaryId>) -> Option<Phase> {
        Some(self.boundaries.get(&id?)?.phase)
    }

    fn set_phase(&mut self, id: BoundaryId, phase: Phase) {
        self.boundaries.entry(id).and_modify(|b| b.phase = phase);
    }

    fn change_answer(&mut self, id: AnswerId, change: impl FnOnce(&mut Answer)) {
        self.answers.entry(id).and_modify(change);
    }
}
