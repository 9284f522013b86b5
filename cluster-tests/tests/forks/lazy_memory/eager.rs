//! Restores that write large memory into the processes before they run.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::{EXIT_CORRUPTION, id_of};

use super::{
    BULK_PACKS, END_TRACER, HEAP_KIB, START_TRACER, find_heap, read_resident_kib, run_checks,
    start_heap_with,
};
use crate::faults::measure_segments;

/// The shortcuts of a kernel without userfaultfd.
const EAGER: &str = "--without-shortcut=write-tracking,lazy-memory";

/// Forks `parent`, and checks that the fork has its memory although it has no page server.
fn make_whole_fork(host: &TestHost, name: &str) -> u64 {
    let fork = host.cli(["fork", "parent", name]).json();
    let id = id_of(&fork["sandbox"]);
    assert_eq!(host.find_page_server(&id, "tidepool-pages"), None);
    let heap = find_heap(host, &id).expect("it was restored");
    assert!(read_resident_kib(heap) > HEAP_KIB);
    fork["fetched_bytes"].as_u64().expect("a number")
}

#[test]
fn fork_has_its_memory_at_once_and_so_does_the_next_generation() {
    let host = start_heap_with(&[EAGER]);
    run_checks(&host, "parent", "protect");
    make_whole_fork(&host, "fork");
    let checks = "system_calls changed_mappings forks racing_moves waiting_thread debugger \
                  huge_pages start_child";
    for checks in [checks, "write", "swap"] {
        run_checks(&host, "fork", checks);
    }
    host.kill_and_restore("fork");
    run_checks(&host, "fork", "end_child written swapped rest noise");
}

#[test]
fn memory_that_fits_its_limit_only_once_goes_through_no_files() {
    let host = start_heap_with(&["--sandbox-memory=200M"]);
    run_checks(&host, "parent", "grow");
    let staged_bytes = make_whole_fork(&host, "fork");
    assert!(staged_bytes < (BULK_PACKS << 19) as u64, "{staged_bytes}");
    run_checks(&host, "fork", "bulk noise rest");
}

#[test]
fn first_dump_sends_written_pages_again_that_were_collected() {
    let host = start_heap_with(&[EAGER]);
    make_whole_fork(&host, "fork");
    host.cli(["sandbox", "rm", "--forget", "parent"]).json();
    host.exec("fork", START_TRACER);
    host.cli(["checkpoint", "rm", "fork", "@1"]).json();
    host.cli(["gc", "run"]).json();
    let turn = host.exec("fork", END_TRACER);
    let sent = turn["turn"]["stats"]["sent_bytes"].as_u64();
    assert!(sent > Some(4 << 20), "{turn}");
    host.kill_and_restore("fork");
    run_checks(&host, "fork", "noise rest");
}

#[test]
fn restore_with_a_damaged_pack_is_refused_and_the_sandbox_runs_on() {
    let mut host = start_heap_with(&[EAGER]);
    let spared = measure_segments(&host);
    run_checks(&host, "parent", "grow");
    host.stop();
    let mut damaged = 0;
    for path in measure_segments(&host).into_keys() {
        let bytes = fs::read(&path).expect("read");
        let file = File::options().write(true).open(&path).expect("opened");
        // The start of a body: version 2, sealed and without links, of 1 MiB.
        let starts = spared.get(&path).map_or(0, |len| *len as usize)..bytes.len();
        for start in starts.filter(|at| matches!(bytes[*at..], [2, 2, 0, 0, 0x10, 0, ..])) {
            let at = start + 100;
            (file.write_all_at(&[!bytes[at]], at as u64)).expect("written");
            damaged += 1;
        }
    }
    assert!(damaged > 0);
    host.start();
    let refused = host.cli(["restore", "--force", "parent"]);
    refused.assert_refused(EXIT_CORRUPTION, "--files-only");
    run_checks(&host, "parent", "bulk noise rest");
}
