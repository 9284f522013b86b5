//! Tests the inspector against the running kernel: file operations, process events, and failures.
//!
//! The tests need root and eBPF, and fail without them. Each test creates sandboxes with
//! [`tidepool_inspector_testing`], and this binary is also the program inside. So it has its own
//! main instead of the test harness; `cargo test -- name` filters and `--list` work as usual.

mod cases;
mod child;
mod files;
mod ops;
mod outside;
mod processes;
mod sandbox;
mod sets;
mod skips;
mod surroundings;
mod thaws;
mod uring;

use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;

type Test = (&'static str, fn() -> anyhow::Result<()>);

/// Lists test functions with their names.
macro_rules! tests {
    ($($(#[$attribute:meta])* $module:ident::$test:ident,)*) => {
        &[$($(#[$attribute])* (stringify!($test), $module::$test),)*]
    };
}

const TESTS: &[Test] = tests![
    files::every_operation_dirties_its_path,
    files::reading_dirties_nothing,
    files::rewrite_in_same_tick_is_seen_after_rearm,
    files::store_to_mapping_is_seen_after_rearm,
    files::mapping_of_renamed_file_is_rearmed,
    files::rearm_stays_in_the_upper,
    files::shared_mappings_are_listed,
    files::mapping_of_process_without_main_thread_is_listed,
    files::overflow_reports_everything_once,
    files::unsupported_filesystem_reports_everything,
    files::no_inode_is_lost_during_drains,
    files::effects_are_not_reported_to_another_sandbox,
    files::new_slot_reports_no_effects_of_the_old_one,
    files::write_by_the_watching_process_is_ignored,
    outside::host_write_to_upper_is_seen,
    outside::file_moved_into_upper_is_followed,
    outside::host_write_outside_uppers_is_ignored,
    processes::births_execs_and_exits_are_reported,
    processes::lost_events_are_reported_once,
    processes::idle_sandbox_has_not_run,
    processes::both_iterators_report_the_same_tasks,
    processes::busy_task_has_always_run,
    processes::every_command_shows_as_activity,
    thaws::waiting_threads_have_not_run_after_a_thaw,
    thaws::busy_threads_have_run_after_a_thaw,
    #[cfg(target_arch = "x86_64")]
    thaws::thread_in_32_bit_call_has_run,
    thaws::full_watch_reports_that_something_ran,
    thaws::dropped_watch_detaches_its_hooks,
    sets::trampoline_set_sees_every_operation_or_is_refused,
    #[cfg(target_arch = "x86_64")]
    sets::syscalls_set_reports_possible_changes,
    #[cfg(target_arch = "x86_64")]
    sets::syscalls_set_reports_mapped_files,
    sets::walk_set_reports_all_files_and_exact_tasks,
    sets::best_probe_set_is_chosen,
    sets::hooks_are_detached_without_sandboxes,
    sets::storm_of_changes_stays_bounded,
    sets::storm_does_not_affect_another_sandbox,
    surroundings::mount_made_inside_is_seen,
    surroundings::namespace_made_inside_is_seen,
    surroundings::changes_to_sleeping_process_are_seen,
    surroundings::untouched_sleeping_process_keeps_its_state,
    surroundings::process_without_main_thread_makes_the_reading_unsure,
    processes::invalid_registration_is_refused,
    sandbox::panicking_test_leaves_no_sandbox,
];

fn main() -> ExitCode {
    if tidepool_inspector_testing::is_inside() {
        return child::run();
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|a| a == child::HOLD) {
        return child::hold(&arguments[1..]);
    }
    let has_flag = |flag: &str| arguments.iter().any(|a| a == flag);
    if has_flag("--ignored") {
        return ExitCode::SUCCESS;
    }
    if has_flag("--list") {
        TESTS.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let filters: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    let fits =
        |name: &str, filter: &str| name == filter || !has_flag("--exact") && name.contains(filter);
    let chosen = |name: &str| filters.is_empty() || filters.iter().any(|f| fits(name, f));

    let mut failed = Vec::new();
    let mut errors = Vec::new();
    let mut passed = 0;
    for (name, test) in TESTS.iter().filter(|(name, _)| chosen(name)) {
        // Unwinding drops all values of the test, and tests share nothing.
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| skips::repeat_after_skips(test)));
        if matches!(outcome, Ok(Ok(()))) {
            passed += 1;
            println!("test {name} ... ok");
        } else {
            if let Ok(Err(error)) = outcome {
                println!("{error:?}");
                errors.push(format!("{name}: {error:#}"));
            }
            println!("test {name} ... FAILED");
            failed.push(*name);
        }
    }
    // Repeat the errors without backtraces, so that they are easy to find in a long log.
    errors.iter().for_each(|error| println!("{error}"));
    println!("\n{passed} passed; {} failed {failed:?}", failed.len());
    if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
