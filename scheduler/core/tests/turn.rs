//! The turn machine: all orders of requests, boundaries, captures, commits, answers and failures.

use proptest::prelude::*;
use tidepool_scheduler_core::turn::{
    AnswerId, BoundaryId, Durability, Occasion, TurnLimits, TurnMachine,
};

const NEVER: u64 = u64::MAX / 4;
/// Limits that never expire.
const PATIENT: TurnLimits = TurnLimits {
    checkpoint: None,
    answer: NEVER,
    gather: 0,
    share: NEVER,
    hold: NEVER,
};

fn machine(limits: TurnLimits) -> TurnMachine {
    TurnMachine::new(limits, Durability::Committed)
}

fn add_request(m: &mut TurnMachine, now: u64) -> (BoundaryId, AnswerId) {
    let boundary = m.add_boundary(Occasion::Request, now);
    (boundary, m.try_join(boundary, now).unwrap())
}

/// Checkpoints a request at time 0, and lets its answer stream.
fn begin_stream(m: &mut TurnMachine) -> AnswerId {
    let (boundary, answer) = add_request(m, 0);
    assert!(m.try_capture(boundary, 0));
    m.end_boundary(boundary);
    assert!(m.try_pass(answer, 0));
    answer
}

#[test]
fn answer_passes_after_capture_and_is_complete_after_commit_and_journal() {
    let mut m = machine(PATIENT);
    let (boundary, answer) = add_request(&mut m, 0);
    assert!(!m.try_pass(answer, 1), "not captured yet");
    assert!(m.try_capture(boundary, 1));
    assert!(!m.try_pass(answer, 2), "being captured");
    m.end_capture(boundary);
    assert!(m.try_pass(answer, 3));
    m.end_journaling(answer);
    assert!(!m.may_act(answer, 4), "not committed yet");
    m.end_boundary(boundary);
    assert!(m.may_act(answer, 5));
}

#[test]
fn capture_waits_for_passing_answer_and_comes_before_the_next_one() {
    let mut m = machine(PATIENT);
    let ((first, early), (second, late)) = (add_request(&mut m, 0), add_request(&mut m, 0));
    for boundary in [first, second] {
        assert!(m.try_capture(boundary, 1));
        m.end_boundary(boundary);
    }
    assert!(m.try_pass(early, 2));
    let command = m.add_boundary(Occasion::Command, 3);
    assert!(!m.try_capture(command, 3));
    assert!(!m.try_pass(late, 3), "it would hold the capture up further");
    m.end_answer(early);
    assert!(m.try_capture(command, 4));
    m.end_capture(command);
    assert!(m.try_pass(late, 5));
}

#[test]
fn nobody_waits_longer_than_the_limits() {
    let limits = TurnLimits {
        checkpoint: Some(100),
        answer: 50,
        ..PATIENT
    };
    let mut m = machine(limits);
    let (slow, answer) = add_request(&mut m, 0);
    assert!(m.try_capture(slow, 0));
    assert!(!m.try_pass(answer, 0));
    assert_eq!(m.next_deadline(10), Some(100));
    assert!(!m.try_pass(answer, 99) && !m.may_act(answer, 99));
    assert!(m.try_pass(answer, 100) && m.may_act(answer, 100));
    m.end_boundary(slow);
    // The agent does not read its answer.
    let next = m.add_boundary(Occasion::Command, 120);
    assert!(!m.try_capture(next, 149));
    assert_eq!(m.next_deadline(149), Some(150));
    assert!(m.try_capture(next, 150));
}

#[test]
fn slow_model_does_not_use_up_the_limit() {
    let mut m = machine(TurnLimits {
        checkpoint: Some(100),
        ..PATIENT
    });
    let (boundary, answer) = add_request(&mut m, 0);
    m.end_boundary(boundary);
    assert!(m.try_pass(answer, 1000));
    m.begin_journaling(answer, 2000);
    assert!(!m.may_act(answer, 2099), "not journaled yet");
}

#[test]
fn burst_of_requests_shares_one_capture() {
    let mut m = machine(TurnLimits {
        gather: 10,
        ..PATIENT
    });
    let (boundary, first) = add_request(&mut m, 0);
    let second = m.try_join(boundary, 5).unwrap();
    assert!(!m.try_capture(boundary, 14));
    assert_eq!(m.next_deadline(14), Some(15));
    assert!(m.try_capture(boundary, 15));
    assert_eq!(m.try_join(boundary, 16), None, "the capture lacks it");
    m.end_capture(boundary);
    assert!(m.try_pass(first, 17) && m.try_pass(second, 17));

    let mut m = machine(TurnLimits {
        gather: 10,
        ..PATIENT
    });
    let (boundary, _) = add_request(&mut m, 0);
    let is_captured =
        |now: &u64| m.try_join(boundary, *now).is_some() && m.try_capture(boundary, *now);
    assert_eq!((0..1000).find(is_captured), Some(250), "an endless burst");
}

#[test]
fn answer_beside_a_stream_rests_on_the_last_checkpoint() {
    let mut m = machine(PATIENT);
    let (first, long) = add_request(&mut m, 0);
    assert!(m.try_capture(first, 0));
    m.end_capture(first);
    assert!(m.try_pass(long, 0));
    let (second, next) = add_request(&mut m, 1);
    assert!(m.try_pass(next, 1) && !m.is_awaited(second));
    m.end_journaling(next);
    assert!(!m.may_act(next, 2), "the last checkpoint is not committed");
    m.end_boundary(first);
    assert!(m.may_act(next, 3) && !m.try_capture(second, 3));
}

#[test]
fn answer_behind_a_complete_one_gets_its_own_checkpoint_unless_that_stays_unread() {
    let mut m = machine(PATIENT);
    let first = begin_stream(&mut m);
    m.mark_complete(first);
    let (boundary, next) = add_request(&mut m, 1);
    assert!(!m.try_pass(next, 1000) && !m.try_capture(boundary, 1000));
    m.end_answer(first);
    assert!(!m.try_pass(next, 1001) && m.try_capture(boundary, 1001));
    m.end_boundary(boundary);

    assert!(m.try_pass(next, 1002));
    m.mark_complete(next);
    m.set_stalled(next, true);
    let (boundary, last) = add_request(&mut m, 1003);
    assert!(m.try_pass(last, 1003) && !m.try_capture(boundary, 1003));
}

#[test]
fn new_streams_are_held_for_a_checkpoint_that_is_due_but_not_for_long() {
    let mut m = machine(TurnLimits {
        share: 100,
        hold: 50,
        ..PATIENT
    });
    let first = begin_stream(&mut m);
    let (boundary, early) = add_request(&mut m, 0);
    assert!(m.try_pass(early, 100));
    let [complete, slow, slower, last] = [(); 4].map(|()| m.try_join(boundary, 100).unwrap());
    assert!(!m.try_pass(complete, 140) && !m.try_pass(slow, 140));
    m.mark_complete(complete);
    assert!(m.try_pass(complete, 141));
    assert_eq!(m.next_deadline(141), Some(150), "a quarter of the delay");
    assert!(m.try_pass(slow, 150));
    assert!(
        m.try_pass(slower, 150),
        "the first stream may last for ever"
    );
    m.end_answer(first);
    assert!(!m.try_pass(last, 200));
    for answer in [early, complete, slow, slower] {
        m.end_answer(answer);
    }
    assert!(m.is_awaited(boundary) && m.try_capture(boundary, 201));
}

#[test]
fn only_a_command_captures_half_an_answer_after_the_limit() {
    for checkpoint in [None, Some(NEVER)] {
        let mut m = machine(TurnLimits {
            checkpoint,
            answer: 100,
            ..PATIENT
        });
        begin_stream(&mut m);
        let interval = m.add_boundary(Occasion::Interval, 0);
        let (request, answer) = add_request(&mut m, 0);
        assert!(!m.is_overdue(99) && m.is_overdue(100));
        assert_eq!(m.try_pass(answer, 100), checkpoint.is_some(), "or blocked");
        assert!(!m.try_capture(interval, 999) && !m.try_capture(request, 999));
        let command = m.add_boundary(Occasion::Command, 999);
        assert!(m.try_capture(command, 999) && !m.is_answer_passing());
    }
}

/// The progress of a boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Queued,
    Capturing,
    Committing,
    Ended,
}

/// The progress of an answer. The model may complete it in any of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
enum Delivery {
    Asked,
    Passing,
    Journaled,
    Released,
    Done,
}

#[derive(Debug)]
struct Request {
    answer: AnswerId,
    /// The index of the boundary that it joined. `None` for a replay.
    joined: Option<usize>,
    /// The index of the newest boundary that was captured when it began to pass.
    rests_on: Option<usize>,
    delivery: Delivery,
    is_complete: bool,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Boundary(Occasion),
    Request,
    Replay,
    AdvanceBoundary(usize),
    FailBoundary(usize),
    AdvanceAnswer(usize),
    Complete(usize),
    Stall(usize),
    HangUp(usize),
    Wait(u64),
}

/// One sandbox. As in the daemon, a boundary locks the sandbox's state from its capture to its
/// commit, and journaling an answer needs that lock too.
#[derive(Debug)]
struct World {
    machine: TurnMachine,
    boundaries: Vec<(BoundaryId, Occasion, Step)>,
    requests: Vec<Request>,
    last_captured: Option<usize>,
    now: u64,
}

impl World {
    fn new(limits: TurnLimits) -> Self {
        Self {
            machine: machine(limits),
            boundaries: Vec::new(),
            requests: Vec::new(),
            last_captured: None,
            now: 0,
        }
    }

    fn handle(&mut self, event: Event) {
        self.now += 1;
        let (boundaries, requests) = (self.boundaries.len(), self.requests.len());
        match event {
            Event::Boundary(occasion) => self.add_boundary(occasion),
            Event::Request => self.add_request(),
            Event::Replay => {
                let answer = self.machine.add_replay();
                self.add_answer(answer, None);
            }
            Event::AdvanceBoundary(n) if boundaries > 0 => self.advance_boundary(n % boundaries),
            Event::FailBoundary(n) if boundaries > 0 => self.end_boundary(n % boundaries),
            Event::AdvanceAnswer(n) if requests > 0 => self.advance_answer(n % requests),
            Event::Complete(n) if requests > 0 => {
                let request = &mut self.requests[n % requests];
                if !std::mem::replace(&mut request.is_complete, true) {
                    self.machine.mark_complete(request.answer);
                }
            }
            Event::Stall(n) if requests > 0 => {
                let request = &self.requests[n % requests];
                let is_sent = request.delivery == Delivery::Released;
                self.machine.set_stalled(request.answer, is_sent);
            }
            Event::HangUp(n) if requests > 0 => {
                self.machine.end_answer(self.requests[n % requests].answer);
                self.requests[n % requests].delivery = Delivery::Done;
            }
            Event::Wait(time) => self.now += time,
            _ => {}
        }
    }

    fn add_boundary(&mut self, occasion: Occasion) {
        let id = self.machine.add_boundary(occasion, self.now);
        self.boundaries.push((id, occasion, Step::Queued));
    }

    /// Joins the newest boundary of a request, or a new one, as the daemon does.
    fn add_request(&mut self) {
        let newest = self
            .boundaries
            .iter()
            .rposition(|b| b.1 == Occasion::Request);
        let join = |at: usize| Some((at, self.machine.try_join(self.boundaries[at].0, self.now)?));
        let Some((at, answer)) = newest.and_then(join) else {
            self.add_boundary(Occasion::Request);
            return self.add_request();
        };
        assert_eq!(self.boundaries[at].2, Step::Queued, "its capture lacks it");
        self.add_answer(answer, Some(at));
    }

    fn add_answer(&mut self, answer: AnswerId, joined: Option<usize>) {
        self.requests.push(Request {
            answer,
            joined,
            rests_on: None,
            delivery: Delivery::Asked,
            is_complete: false,
        });
    }

    fn is_any(&self, step: Step) -> bool {
        self.boundaries.iter().any(|boundary| boundary.2 == step)
    }

    fn is_locked(&self) -> bool {
        self.is_any(Step::Capturing) || self.is_any(Step::Committing)
    }

    fn is_passing(&self) -> bool {
        let passing = Delivery::Passing..Delivery::Done;
        self.requests.iter().any(|r| passing.contains(&r.delivery))
    }

    fn advance_boundary(&mut self, at: usize) {
        let (id, _, step) = self.boundaries[at];
        match step {
            Step::Queued if self.machine.try_capture(id, self.now) => {
                assert!(!self.is_passing(), "captured with half an answer");
                assert!(!self.is_locked(), "two captures at once");
                self.boundaries[at].2 = Step::Capturing;
            }
            Step::Capturing => {
                self.machine.end_capture(id);
                (self.boundaries[at].2, self.last_captured) = (Step::Committing, Some(at));
            }
            Step::Committing => self.end_boundary(at),
            Step::Queued | Step::Ended => {}
        }
    }

    fn end_boundary(&mut self, at: usize) {
        self.machine.end_boundary(self.boundaries[at].0);
        self.boundaries[at].2 = Step::Ended;
    }

    fn advance_answer(&mut self, at: usize) {
        let (request, now) = (&self.requests[at], self.now);
        let is_in = |at: Option<usize>, step| at.is_some_and(|at| self.boundaries[at].2 == step);
        let (answer, lacks_capture) = (request.answer, is_in(request.joined, Step::Queued));
        let may_act = self.machine.may_act(answer, now);
        let next = match request.delivery {
            Delivery::Asked if self.machine.try_pass(answer, now) => {
                assert!(!self.is_any(Step::Capturing), "it passes into a capture");
                assert!(!lacks_capture || self.is_passing(), "it could have had one");
                self.requests[at].rests_on = self.last_captured;
                Delivery::Passing
            }
            Delivery::Passing if request.is_complete && !self.is_locked() => {
                self.machine.end_journaling(answer);
                Delivery::Journaled
            }
            Delivery::Journaled if may_act => {
                assert!(!is_in(request.rests_on, Step::Committing), "not committed");
                Delivery::Released
            }
            Delivery::Released => {
                self.machine.end_answer(answer);
                Delivery::Done
            }
            waits => waits,
        };
        assert!(!may_act || next >= Delivery::Journaled, "not journaled");
        self.requests[at].delivery = next;
    }

    /// Lets everything go on, except that the model completes no answer before `complete_from`.
    fn settle(&mut self, complete_from: usize) {
        for _ in 0..5 * (self.boundaries.len() + self.requests.len()) {
            for at in 0..self.boundaries.len() {
                self.handle(Event::AdvanceBoundary(at));
            }
            for at in 0..self.requests.len() {
                if at >= complete_from {
                    self.handle(Event::Complete(at));
                }
                self.handle(Event::AdvanceAnswer(at));
            }
            self.handle(Event::Wait(10));
        }
    }
}

fn generate_world() -> impl Strategy<Value = World> {
    let who = || 0..12usize;
    let event = prop_oneof![
        1 => Just(Event::Boundary(Occasion::Command)),
        1 => Just(Event::Boundary(Occasion::Interval)),
        4 => Just(Event::Request),
        1 => Just(Event::Replay),
        12 => who().prop_map(Event::AdvanceBoundary),
        1 => who().prop_map(Event::FailBoundary),
        16 => who().prop_map(Event::AdvanceAnswer),
        3 => who().prop_map(Event::Complete),
        2 => who().prop_map(Event::Stall),
        1 => who().prop_map(Event::HangUp),
        2 => (0..30u64).prop_map(Event::Wait),
    ];
    let times = [0..4u64, 0..40, 0..20];
    (times, proptest::collection::vec(event, 0..120)).prop_map(|(times, events)| {
        let [gather, share, hold] = times;
        let mut world = World::new(TurnLimits {
            gather,
            share,
            hold,
            ..PATIENT
        });
        events.into_iter().for_each(|event| world.handle(event));
        world
    })
}

proptest! {
    #[test]
    fn every_order_keeps_the_rules_and_ends(mut world in generate_world()) {
        world.settle(0);
        prop_assert!(world.requests.iter().all(|r| r.delivery == Delivery::Done));
        prop_assert!(world.boundaries.iter().all(|b| b.2 == Step::Ended));
    }

    #[test]
    fn no_request_waits_for_the_stream_of_another(mut world in generate_world()) {
        let endless = world.requests.len();
        world.handle(Event::Request);
        world.settle(endless);
        prop_assert_eq!(world.requests[endless].delivery, Delivery::Done);
        prop_assert!(world.requests.iter().all(|r| r.delivery != Delivery::Asked));
    }
}
