//! The engine queue: limits, urgency and fairness.

use std::time::Duration;

use tidepool_scheduler_core::engine::{
    ModelLatencies, StageQueue, Ticket, Urgency, choose_interval,
};

/// Runs all jobs of a queue with one slot, and returns their order.
fn run_all(queue: &mut StageQueue<&str>) -> Vec<Ticket> {
    let mut order = Vec::new();
    while let Some(ticket) = queue.poll_next() {
        assert_eq!(queue.poll_next(), None, "the slot is taken");
        queue.remove(ticket);
        order.push(ticket);
    }
    order
}

#[test]
fn waiting_answer_goes_first_then_the_earliest_then_bulk() {
    let mut queue = StageQueue::new(1);
    let bulk = queue.push("a", Urgency::Bulk);
    let late = queue.push("a", Urgency::Due(900));
    let surprise = queue.push("a", Urgency::Due(2000));
    let early = queue.push("b", Urgency::Due(500));
    let cancelled = queue.push("c", Urgency::Waiting);
    queue.set_urgency(surprise, Urgency::Waiting);
    queue.remove(cancelled);
    assert_eq!(run_all(&mut queue), [surprise, early, late, bulk]);
}

#[test]
fn domains_of_equal_urgency_take_turns() {
    let mut queue = StageQueue::new(1);
    let [a, b, c, d] = [(); 4].map(|()| queue.push("greedy", Urgency::Waiting));
    let [x, y] = [(); 2].map(|()| queue.push("modest", Urgency::Waiting));
    assert_eq!(run_all(&mut queue), [a, x, b, y, c, d]);
}

#[test]
fn prediction_follows_the_fastest_recent_answer() {
    let mut latencies = ModelLatencies::default();
    assert_eq!(latencies.predict_answer(100), Urgency::Due(100));
    latencies.push(5);
    (0..7).for_each(|_| latencies.push(50));
    assert_eq!(latencies.predict_answer(100), Urgency::Due(105));
    latencies.push(60);
    assert_eq!(latencies.predict_answer(100), Urgency::Due(150));
}

#[test]
fn interval_grows_with_the_freeze() {
    assert_eq!(choose_interval(Duration::from_millis(50)).as_secs(), 30);
    assert_eq!(choose_interval(Duration::from_secs(2)).as_secs(), 200);
}
