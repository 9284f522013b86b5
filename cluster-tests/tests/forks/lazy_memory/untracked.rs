//! The tests of lazy memory on a host without write tracking, which uses the calls of Linux 6.1.

use super::{
    Fork, UNTRACKED, check_collected_pages, check_dead_daemon, check_end_of_server,
    check_generations, check_killed_servers, run_checks, start_heap_with,
};

#[test]
fn fork_finds_its_memory_whatever_it_does_and_so_does_the_next_generation() {
    check_generations(&start_heap_with(&[UNTRACKED]));
}

#[test]
fn sandbox_ends_and_is_restored_if_its_page_server_or_the_guard_is_killed() {
    check_killed_servers(start_heap_with(&[UNTRACKED]));
}

#[test]
fn process_waits_for_pages_while_the_daemon_is_dead_and_while_it_is_frozen() {
    check_dead_daemon(start_heap_with(&[UNTRACKED]));
}

#[test]
fn page_server_ends_when_all_pages_are_there_and_no_turn_sends_them_again() {
    check_end_of_server(&start_heap_with(&[UNTRACKED]));
}

#[test]
fn dump_sends_owed_pages_again_that_were_collected() {
    check_collected_pages(start_heap_with(&[UNTRACKED]));
}

#[test]
fn next_daemon_keeps_the_pages_of_a_server_with_either_kind_of_tracking() {
    for (before, after) in [(true, true), (true, false), (false, true)] {
        let mut host = start_heap_with(if before { &[UNTRACKED] } else { &[] });
        Fork::make(&host, "fork");
        run_checks(&host, "fork", "system_calls changed_mappings huge_pages");
        host.kill();
        host.clear_options();
        if after {
            host.add_flag(UNTRACKED);
        }
        host.start();
        for checks in ["write forks", "swap"] {
            run_checks(&host, "fork", checks);
        }
        host.kill_and_restore("fork");
        run_checks(&host, "fork", "written swapped huge_pages rest noise");
    }
}
