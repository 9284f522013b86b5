//! Checkpoints that refer to the pages of earlier ones.

use serde_json::Value;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::stdout_of;

use super::run_turn;

/// Holds 16 MiB of noise. For each request it changes 20 pages, if asked to, and tells the digest.
const HEAP: &str = r#"mkfifo /tmp/ask /tmp/answer; python3 -c '
import hashlib, os, random
heap = bytearray(os.urandom(16 << 20))
while True:
    if open("/tmp/ask").read() == "change\n":
        for page in random.sample(range(4096), 20):
            heap[page << 12] ^= 1
    with open("/tmp/answer", "w") as answer:
        answer.write(hashlib.sha256(heap).hexdigest())
' >/dev/null 2>&1 &"#;

fn ask(host: &TestHost, request: &str) -> Value {
    run_turn(host, &format!("echo {request} > /tmp/ask; cat /tmp/answer"))
}

/// Returns the digest after the change.
fn change_and_send_little(host: &TestHost) -> String {
    let turn = ask(host, "change");
    let sent = turn["turn"]["stats"]["sent_bytes"].as_u64();
    assert!(sent.expect("a number") < 2 << 20, "{turn}");
    stdout_of(&turn)
}

fn check_heap_over_turns(mut host: TestHost) {
    host.create("a");
    run_turn(&host, HEAP);
    ask(&host, "digest");
    for round in 0..3 {
        if round == 2 {
            // The next daemon knows nothing of the last dump, or of the writes since then.
            host.kill();
            host.start();
            ask(&host, "change");
        }
        change_and_send_little(&host);
        let digest = change_and_send_little(&host);
        host.kill_and_restore("a");
        let turn = ask(&host, "digest");
        assert_eq!(stdout_of(&turn), digest, "round {round}");
    }
}

/// The turn that reads all memory after a restore sends less than a hundredth of it.
fn check_read_after_restore(without_shortcuts: &str) {
    const HEAP_BYTES: u64 = 128 << 20;
    let host = TestHost::with_options([format!("--without-shortcut={without_shortcuts}").into()]);
    host.create("a");
    run_turn(&host, &HEAP.replace("16 << 20", &HEAP_BYTES.to_string()));
    let mut digest = stdout_of(&ask(&host, "digest"));
    for round in 0..2 {
        host.kill_and_restore("a");
        let turn = ask(&host, "digest");
        assert_eq!(stdout_of(&turn), digest, "round {round}");
        let sent = turn["turn"]["stats"]["sent_bytes"].as_u64();
        assert!(sent.expect("a number") < HEAP_BYTES / 100, "{turn}");
        digest = change_and_send_little(&host);
    }
}

#[test]
fn memory_that_was_only_read_is_not_sent_again_without_write_tracking() {
    check_read_after_restore("write-tracking");
}

#[test]
fn memory_that_was_only_read_is_not_sent_again_without_lazy_memory() {
    check_read_after_restore("lazy-memory");
}

#[test]
fn memory_that_was_only_read_is_not_sent_again_without_userfaultfd() {
    check_read_after_restore("write-tracking,lazy-memory");
}

#[test]
fn turns_send_only_changed_pages_and_restore_all() {
    check_heap_over_turns(TestHost::new());
}

#[test]
fn host_without_shortcuts_says_so_and_sends_only_changed_pages() {
    let names = ["waiting-criu", "tmpfs-archives", "write-tracking"];
    let host = TestHost::with_options([format!("--without-shortcut={}", names.join(",")).into()]);
    let status = host.cli(["host", "show"]).json();
    let shortcuts = status["shortcuts"].as_array().expect("a list");
    for name in names {
        let is_off = |s: &Value| s["name"] == name && s["on"] == false && s["reason"].is_string();
        assert!(shortcuts.iter().any(is_off), "{name}: {status}");
    }
    check_heap_over_turns(host);
}
