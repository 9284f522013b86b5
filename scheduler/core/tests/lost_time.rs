//! The contract of lost time: a limit with the manual's slack never expires unmasked.

use std::time::Duration;

use proptest::prelude::*;
use tidepool_proto::TurnNo;
use tidepool_scheduler_core::incident_book::IncidentBook;
use tidepool_scheduler_core::lost_time::*;

use crate::incident_book::write_turn;

const LIMIT: Duration = Duration::from_secs(5);

fn span(from: u64, to: u64) -> Span {
    Span { from, to }
}

/// Commits a turn at the time `at`, and lets another host go on from that turn.
fn fail_over(old: &LostTime, at: u64, gap: Span) -> LostTime {
    let (mut record, _) = write_turn(&mut IncidentBook::default(), TurnNo(2), None);
    record.ended_ms = at;
    old.add_to(&mut record.evidence, at);
    let mut new = LostTime::new(LIMIT);
    new.resume(&record);
    new.note_rerun(gap, true);
    new.note_loss(gap);
    new
}

/// Returns whether some run of these steps has lost more than the slack of its work. Each step is
/// a time of work, and a loss behind it.
fn breaks_slack(steps: &[(u64, u64)], spare: u64) -> bool {
    let ranges = (0..steps.len()).flat_map(|from| (from..steps.len()).map(move |to| (from, to)));
    ranges.into_iter().any(|(from, to)| {
        let work: u64 = steps[from + 1..=to].iter().map(|step| step.0).sum();
        let lost: u64 = steps[from..=to].iter().map(|step| step.1).sum();
        2 * lost >= 3 * work + 2 * spare
    })
}

proptest! {
    #[test]
    fn sandbox_is_masked_exactly_if_a_stretch_breaks_the_slack(
        steps in prop::collection::vec((1..1000u64, 0..4000u64), 1..12),
        is_backwards: bool,
    ) {
        let steps = Vec::from_iter(steps.into_iter().map(|(work, lost)| (2 * work, lost)));
        let (mut now, mut losses) = (0, Vec::new());
        for (work, lost) in &steps {
            losses.push(span(now + work, now + work + lost));
            now += work + lost;
        }
        if is_backwards {
            losses.reverse();
        }
        let mut meter = LostTime::new(LIMIT);
        // Two sources report each loss.
        losses.iter().flat_map(|loss| [*loss; 2]).for_each(|loss| meter.note_loss(loss));
        prop_assert_eq!(meter.has_incident(), breaks_slack(&steps, 5000));
        if !is_backwards || !meter.has_incident() {
            prop_assert_eq!(meter.total_ms(), steps.iter().map(|step| step.1).sum::<u64>());
        }
    }

    /// A loss, work that a failover discards, its gap, and the work again with losses in between.
    #[test]
    fn limit_around_a_rerun_never_expires_unmasked(
        before in 0..5000u64,
        work in 1..60u64,
        gap in 0..5000u64,
        each_second in 0..2000u64,
    ) {
        let mut old = LostTime::new(LIMIT);
        old.note_loss(span(0, before));
        let mut now = before + work * 1000;
        let mut new = fail_over(&old, before, span(now, now + gap));
        now += gap;
        for _ in 0..work {
            new.note_loss(span(now, now + each_second));
            now += each_second + 1000;
        }
        prop_assert!(new.has_incident() || now <= work * 2500 + 7000);
    }
}

#[test]
fn rerun_after_a_short_gap_masks_nothing_and_keeps_the_sum() {
    let mut old = LostTime::new(LIMIT);
    old.note_loss(span(0, 4000));
    let new = fail_over(&old, 10_000, span(40_000, 44_000));
    assert_eq!((new.has_incident(), new.total_ms()), (false, 8000));
    assert!(fail_over(&old, 4000, span(5000, 9000)).has_incident());
}

#[test]
fn wait_in_a_further_gap_counts_from_the_newest_turn_in_whichever_order() {
    let (gap, wait) = (span(9000, 12_000), span(11_000, 12_000));
    for is_wait_first in [false, true] {
        let mut meter = LostTime::new(LIMIT);
        if is_wait_first {
            meter.note_loss(wait);
        }
        meter.note_further_gap(1000, gap);
        meter.note_stall(gap);
        meter.note_loss(span(12_000, 12_500));
        if !is_wait_first {
            assert_eq!((meter.has_incident(), meter.total_ms()), (false, 500));
            meter.note_wait(wait);
        }
        assert_eq!((meter.has_incident(), meter.total_ms()), (true, 11_500));
    }
}

#[test]
fn stall_counts_only_while_somebody_waits_in_whichever_order() {
    let mut meter = LostTime::new(LIMIT);
    meter.note_stall(span(0, 60_000));
    meter.note_wait(span(59_000, 61_000));
    assert_eq!((meter.has_incident(), meter.total_ms()), (false, 1000));
    meter.note_wait(span(100_000, 106_000));
    assert!(!meter.has_incident());
    meter.note_stall(span(90_000, 110_000));
    assert_eq!(meter.take_incident().unwrap().duration_ms, Some(6000));
    assert_eq!(meter.take_incident(), None);
}

#[test]
fn waits_for_cpus_add_up_only_above_the_share_of_the_operator() {
    let masks = |waited_ms: u64, max_percent| {
        let mut meter = LostTime::new(LIMIT);
        let lost = weigh_cpu_wait(Duration::from_millis(waited_ms), max_percent);
        (1..5000).for_each(|second| meter.note_loss(Span::ending_at(second * 1000, lost)));
        meter.has_incident()
    };
    assert_eq!([masks(590, 60), masks(610, 60)], [false, true]);
    assert_eq!([masks(790, 80), masks(1000, 100)], [false, false]);
}

#[test]
fn discarded_runs_mask_once_they_have_used_up_the_slack() {
    let masks = |before, run| {
        judge_restarts(Duration::from_secs(before), Duration::from_secs(run), LIMIT).is_some()
    };
    assert!(!masks(20 + 4, 20) && !masks(4, 0));
    assert!(masks(2 * (20 + 4), 20) && masks(20 + 4, 1));
}
