//! Turns that change a little of a large file.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::stdout_of;

use super::run_turn;

const FILE_BYTES: u64 = 12 << 20;
const DIGEST: &str = "cksum /data";

/// Overwrites a block and appends a line. Returns the bytes that the capture read, and the digest.
fn edit_file(host: &TestHost, sandbox: &str, block: u32) -> (u64, String) {
    let write = format!("dd if=/dev/urandom of=/data bs=4k count=1 seek={block} conv=notrunc");
    let turn = host.exec(
        sandbox,
        &format!("{write} && echo line >>/data && {DIGEST}"),
    );
    let read = turn["turn"]["stats"]["captured_bytes"].as_u64();
    (read.expect("a number"), stdout_of(&turn))
}

/// Repeats a case, since a hook that the kernel skips on a busy machine rightly costs a whole read.
fn expect_partial_read(case: &str, count_read_bytes: impl FnMut(u32) -> u64) {
    let mut reads = (1..=4).map(count_read_bytes);
    assert!(reads.any(|bytes| bytes < FILE_BYTES / 2), "{case}");
}

#[test]
fn turn_reads_only_changed_ranges_also_after_a_restore_or_fork() {
    let host = TestHost::new();
    host.create("a");
    run_turn(&host, &format!("head -c {FILE_BYTES} /dev/urandom >/data"));
    expect_partial_read("a new file", |n| edit_file(&host, "a", 100 * n).0);
    expect_partial_read("a restore", |n| {
        host.kill_and_restore("a");
        edit_file(&host, "a", 300 * n).0
    });
    expect_partial_read("a fork", |n| {
        let fork = format!("fork-{n}");
        host.cli(["fork", "a", &fork]).json();
        let (read, digest) = edit_file(&host, &fork, 2000);
        host.kill_and_restore(&fork);
        assert_eq!(stdout_of(&host.exec(&fork, DIGEST)), digest);
        read
    });

    // With a holder, each turn throws a first capture away and takes a frozen one.
    run_turn(&host, "sleep 1000 </data >/dev/null 2>&1 &");
    edit_file(&host, "a", 700);
    let (_, digest) = edit_file(&host, "a", 1700);
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&run_turn(&host, DIGEST)), digest);
}
