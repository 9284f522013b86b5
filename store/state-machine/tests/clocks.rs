//! The time that clocks agree on.

use tidepool_store_state_machine::agreed_time::{ClockReading, ClockWatch, Clocks, confirm_time};

const NOW: u64 = 1_800_000_000_000;
const DAY: u64 = 86_400_000;

#[test]
fn time_needs_a_majority_of_all_nodes_and_includes_the_right_clocks() {
    let confirm = |walls: &[u64], nodes| {
        confirm_time(walls, nodes).map(|time| (time.earliest_ms, time.latest_ms))
    };
    assert_eq!(confirm(&[NOW + 40 * DAY, NOW, NOW], 3), Some((NOW, NOW)));
    assert_eq!(confirm(&[0, NOW, NOW], 3), Some((NOW, NOW)));
    assert_eq!(confirm(&[NOW + 90_000, NOW], 3), Some((NOW, NOW + 90_000)));
    assert_eq!(confirm(&[NOW + DAY, NOW], 3), None);
    assert_eq!(confirm(&[NOW], 3), None);
    assert_eq!(confirm(&[NOW, NOW, NOW + DAY, NOW + DAY], 4), None);
}

/// Lets a lone node look at its clocks every 2 s, with a wall clock that is ahead by `ahead_ms`.
fn run_alone(watch: &mut ClockWatch, uptimes_s: std::ops::Range<u64>, ahead_ms: u64) {
    for uptime_ms in uptimes_s.step_by(2).map(|s| s * 1000) {
        watch.observe(Clocks {
            uptime_ms,
            wall_ms: NOW + uptime_ms + ahead_ms,
            others: &[],
        });
    }
}

#[test]
fn lasting_jump_of_a_lone_clock_adds_no_age_also_after_a_restart_or_a_reboot() {
    let mut watch = ClockWatch::default();
    run_alone(&mut watch, 0..10, 0);
    run_alone(&mut watch, 10..20, 40 * DAY);
    let time = watch.read_time(20_000).unwrap();
    assert_eq!(time.find_wait_ms(NOW, DAY), DAY - 20_000);
    assert_eq!((time.steady_ms, time.has_jumped), (10_000, true));

    for is_reboot in [false, true] {
        let mut saved = watch.lone_clock().clone();
        if is_reboot {
            saved.stop();
        }
        let mut restarted = ClockWatch::new(saved);
        run_alone(&mut restarted, 30..2000, 40 * DAY);
        let time = restarted.read_time(2_000_000).unwrap();
        assert_eq!(time.latest_ms, NOW + 40 * DAY + 2_000_000);
        assert_eq!(time.find_wait_ms(NOW, DAY), DAY - 2_000_000);
        assert_eq!(time.find_now_ms(DAY), NOW + 2_000_000);
        assert_eq!(time.find_wait_ms(time.latest_ms, DAY), DAY);
    }
}

#[test]
fn jump_of_all_clocks_ends_the_steady_time_although_another_node_has_not_seen_it_yet() {
    let mut watch = ClockWatch::default();
    let mut observe = |uptime_ms: u64, wall_ms: u64| {
        let agreed = watch.read_time(uptime_ms);
        let other = Some(ClockReading { wall_ms, agreed });
        watch.observe(Clocks {
            uptime_ms,
            wall_ms,
            others: &[other, None],
        });
        let time = watch.read_time(uptime_ms).unwrap();
        (time.steady_ms, time.has_jumped)
    };
    assert_eq!(observe(0, NOW), (0, false));
    assert_eq!(observe(2000, NOW + 2000), (2000, false));
    assert_eq!(observe(4000, NOW + DAY), (0, true));
}
