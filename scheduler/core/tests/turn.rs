//! The turn machine: all orders of requests, boundaries, captures, commits, answers and failures.

use proptest::prelude::*;
use tidepool_scheduler_core::turn::{AnswerId, BoundaryId, Durability, TurnLimits, TurnMachine};

/// Limits that never expire.
const PATIENT: TurnLimits = TurnLimits {
    checkpoint: None,
    answer: u64::MAX / 2,
};

fn machine(limits: TurnLimits) -> TurnMachine {
    TurnMachine::new(limits, Durability::Committed)
}

#[test]
fn answer_passes_after_capture_and_is_complete_after_commit_and_journal() {
    let mut m = machine(PATIENT);
    let boundary = m.add_boundary();
    let answer = m.add_answer(boundary);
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
    let (first, second) = (m.add_boundary(), m.add_boundary());
    let (early, late) = (m.add_answer(first), m.add_answer(second));
    for boundary in [first, second] {
        assert!(m.try_capture(boundary, 1));
        m.end_boundary(boundary);
    }
    assert!(m.try_pass(early, 2));
    let command = m.add_boundary();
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
    };
    let mut m = machine(limits);
    let slow = m.add_boundary();
    let answer = m.add_answer(slow);
    assert!(m.try_capture(slow, 0));
    assert!(!m.try_pass(answer, 0));
    assert_eq!(m.next_deadline(10), Some(100));
    assert!(!m.try_pass(answer, 99) && !m.may_act(answer, 99));
    assert!(m.try_pass(answer, 100) && m.may_act(answer, 100));
    m.end_boundary(slow);
    // The agent does not read its answer.
    let next = m.add_boundary();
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
    let boundary = m.add_boundary();
    let answer = m.add_answer(boundary);
    m.end_boundary(boundary);
    assert!(m.try_pass(answer, 1000));
    m.begin_journaling(answer, 2000);
    assert!(!m.may_act(answer, 2099), "not journaled yet");
}

#[test]
fn answer_behind_a_long_one_still_gets_its_checkpoint() {
    let mut m = machine(TurnLimits {
        checkpoint: Some(100),
        ..PATIENT
    });
    let first = m.add_boundary();
    let long = m.add_answer(first);
    m.end_boundary(first);
    assert!(m.try_pass(long, 0));
    let second = m.add_boundary();
    let next = m.add_answer(second);
    assert!(!m.try_pass(next, 0) && !m.try_pass(next, 1000));
    m.end_answer(long);
    assert!(!m.try_pass(next, 2000));
    assert!(m.try_capture(second, 2000));
}

/// The progress of an actor: an agent with a request, or a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Idle,
    Queued,
    Capturing,
    Committing,
    /// The boundary is over; the answer is left.
    Ended,
    Done,
}

struct Actor {
    boundary: Option<BoundaryId>,
    answer: Option<AnswerId>,
    /// True for an agent, which waits for an answer; false for a command.
    asks: bool,
    step: Step,
    passing: bool,
    journaled: bool,
}

/// The actors of one sandbox. As in the daemon, an actor locks the sandbox's state from its capture
/// to its commit. Journaling an answer needs that lock too.
struct World {
    machine: TurnMachine,
    actors: Vec<Actor>,
    now: u64,
    /// The actor that holds the lock.
    state: Option<usize>,
}

impl World {
    fn new(asks: &[bool]) -> Self {
        let actor = |asks: &bool| Actor {
            boundary: None,
            answer: None,
            asks: *asks,
            step: Step::Idle,
            passing: false,
            journaled: false,
        };
        Self {
            machine: machine(PATIENT),
            actors: asks.iter().map(actor).collect(),
            now: 0,
            state: None,
        }
    }

    /// Lets an actor do its next step, if it may. `gives_up` ends it early.
    fn advance(&mut self, who: usize, gives_up: bool) {
        self.now += 1;
        let others_pass = self.actors.iter().any(|a| a.passing);
        let one_captures = self.actors.iter().any(|a| a.step == Step::Capturing);
        let (m, actor, now) = (&mut self.machine, &mut self.actors[who], self.now);
        match (actor.step, actor.boundary) {
            (Step::Idle, _) => {
                let boundary = m.add_boundary();
                actor.boundary = Some(boundary);
                actor.answer = actor.asks.then(|| m.add_answer(boundary));
                actor.step = Step::Queued;
            }
            (Step::Queued, Some(boundary)) if !gives_up => {
                let has_begun = self.state.is_none() && m.try_capture(boundary, now);
                if has_begun {
                    assert!(!others_pass, "captured with half an answer");
                    assert!(!one_captures, "two captures at once");
                    self.state = Some(who);
                    actor.step = Step::Capturing;
                }
            }
            (Step::Capturing, Some(boundary)) if !gives_up => {
                m.end_capture(boundary);
                actor.step = Step::Committing;
            }
            (Step::Queued | Step::Capturing | Step::Committing, Some(boundary)) => {
                m.end_boundary(boundary);
                self.state.take_if(|holder| *holder == who);
                actor.step = Step::Ended;
            }
            _ => {}
        }
        self.advance_answer(who, gives_up);
    }

    fn advance_answer(&mut self, who: usize, gives_up: bool) {
        let (m, actor, now) = (&mut self.machine, &mut self.actors[who], self.now);
        let Some(answer) = actor.answer else {
            if actor.step == Step::Ended {
                actor.step = Step::Done;
            }
            return;
        };
        if !actor.passing {
            actor.passing = m.try_pass(answer, now);
            assert!(!actor.passing || !matches!(actor.step, Step::Queued | Step::Capturing));
        } else if !actor.journaled && self.state.is_none() {
            m.end_journaling(answer);
            actor.journaled = true;
        }
        let may_act = m.may_act(answer, now);
        assert!(!may_act || actor.step == Step::Ended && actor.journaled);
        if may_act || gives_up && actor.step == Step::Ended {
            m.end_answer(answer);
            (actor.passing, actor.answer, actor.step) = (false, None, Step::Done);
        }
    }
}

proptest! {
    #[test]
    fn every_order_keeps_the_rules_and_ends(
        asks in proptest::collection::vec(any::<bool>(), 1..6),
        steps in proptest::collection::vec((0..6usize, proptest::bool::weighted(0.1)), 0..60),
    ) {
        let mut world = World::new(&asks);
        for (who, gives_up) in steps {
            world.advance(who % asks.len(), gives_up);
        }
        // Whatever happened so far, everybody gets to the end.
        for _ in 0..20 * asks.len() {
            for who in 0..asks.len() {
                world.advance(who, false);
            }
        }
        for actor in &world.actors {
            prop_assert_eq!(actor.step, Step::Done);
        }
    }
}
