//! The work that ends with a checkpoint, and the ticks that cause none.

use tidepool_scheduler_core::background_work::*;

const SAMPLE_MS: u64 = 500;

/// A process: its id, its parent or 0 for init, and its CPU time in milliseconds.
type Row = (u64, u32, u64);

/// Returns the times of the checkpoints in a minute. `state` gives the processes at a time, and the
/// times at which a file was written, which the inspector counts once after each capture.
fn list_checkpoints(state: impl Fn(u64) -> Vec<Row>, is_written: impl Fn(u64) -> bool) -> Vec<u64> {
    let sample = |now, file_changes| {
        let describe = |(id, parent, cpu_ms): Row| {
            let (parent, cpu_ns) = (Some(parent).filter(|id| *id != 0), cpu_ms * 1_000_000);
            (id as u32, ProcessState { parent, cpu_ns })
        };
        let processes = state(now).into_iter().map(describe).collect();
        WorkSample {
            processes,
            file_changes,
        }
    };
    let (mut watch, mut taken) = (WorkWatch::default(), Vec::new());
    let (mut changes, mut is_dirty) = (0, false);
    watch.begin(Some(sample(0, changes)), true, 0);
    for now in (1..=120).map(|step| step * SAMPLE_MS) {
        changes += u64::from(is_written(now) && !is_dirty);
        is_dirty |= is_written(now);
        watch.add_sample(&sample(now, changes), now);
        if watch.is_checkpoint_due(now) {
            taken.push(now);
            watch.begin(Some(sample(now, changes)), false, now);
            is_dirty = false;
        }
    }
    taken
}

fn tick_in_shell(now: u64, period: u64) -> Vec<Row> {
    vec![(2, 0, now / period), (1000 + now / period, 2, 0)]
}

#[test]
fn end_of_a_detached_process_is_saved_at_once_also_beside_a_ticker() {
    let state = |now| {
        let build = (now < 7000).then_some((3, 0, 0));
        Vec::from_iter(tick_in_shell(now, 1000).into_iter().chain(build))
    };
    assert_eq!(list_checkpoints(state, |now| now % 1000 == 0), [7000]);
}

#[test]
fn work_in_a_shell_or_in_a_server_is_saved_after_a_rest() {
    let in_shell = |now| match now {
        ..7000 => vec![(2, 0, 0), (3, 2, now)],
        _ => vec![(2, 0, 1)],
    };
    assert_eq!(list_checkpoints(in_shell, |now| now == 7000), [8500]);
    let in_kernel = |now: u64| vec![(2, 0, now.min(7000))];
    assert_eq!(list_checkpoints(in_kernel, |_| false), [8500]);
    let in_ticking_server = |now| vec![(2, 0, now / 500)];
    assert_eq!(
        list_checkpoints(in_ticking_server, |now| now == 7000),
        [8500]
    );
    assert_eq!(
        list_checkpoints(|_| vec![(2, 0, 0)], |now| now == 500),
        [2000]
    );
}

#[test]
fn ticks_cause_no_checkpoint_and_slow_writes_cause_one() {
    let none = [0; 0];
    for period in [500, 1000] {
        assert_eq!(
            list_checkpoints(|now| tick_in_shell(now, period), |now| now % period == 0),
            none
        );
        assert_eq!(
            list_checkpoints(|now| vec![(2, 0, now / period)], |now| now % period == 0),
            none
        );
    }
    assert_eq!(
        list_checkpoints(|now| tick_in_shell(now, 5000), |_| false),
        none
    );
    assert_eq!(
        list_checkpoints(|now| vec![(2, 0, now / 5000)], |_| false),
        none
    );
    assert_eq!(
        list_checkpoints(|now| vec![(2, 0, now / 5000)], |now| now % 5000 == 0),
        [6500]
    );
}

#[test]
fn reads_of_a_growing_file_cause_ever_fewer_checkpoints() {
    let (mut watch, mut taken) = (WorkWatch::default(), Vec::new());
    for now in (0..100).map(|second| second * 1000) {
        watch.note_shown_change();
        if watch.is_checkpoint_due(now) {
            taken.push(now / 1000);
            watch.dismiss(now);
            watch.begin(None, false, now);
        }
    }
    assert_eq!(taken, [0, 2, 5, 11, 23, 46, 78]);
}
