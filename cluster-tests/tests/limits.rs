//! Sandboxes that want all they can get: disk, processes, memory, and the host's memory for dumps.
//!
//! Each gets errors of its own, and the turns of a neighbour are committed meanwhile.

mod computing;
pub(crate) mod expiry;
mod host_disk;
mod own_size;
mod resizing;
mod restores;
mod retention;

use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, assert_script_failed, exit_code_of, id_of};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};

/// Keeps 100 MiB in memory and tells when it has them.
const HOLD_MEMORY: &str = r#"nohup python3 -c '
import time
held = b"x" * (100 << 20)
open("/root/held", "w").close()
time.sleep(100000)' >/dev/null 2>&1 &
while ! test -e /root/held; do sleep 0.1; done"#;

fn create_with(host: &TestHost, name: &str, limits: &[&str]) -> String {
    let create = ["sandbox", "create", name, "--image", "small"];
    id_of(&host.cli([&create, limits].concat()).json())
}

fn count_free_mib(host: &TestHost) -> u64 {
    let disk = rustix::fs::statvfs(host.state()).expect("a file system");
    (disk.f_bavail * disk.f_frsize) >> 20
}

fn assert_turn_commits(host: &TestHost, name: &str) {
    host.exec(name, "date > /root/date");
}

/// Runs a script that must succeed as a whole.
fn run(host: &TestHost, name: &str, script: &str) -> Value {
    host.exec(name, script)
}

#[test]
fn full_disk_of_a_sandbox_is_its_own_also_after_a_restore() {
    let host = SharedHost::borrow();
    create_with(&host, "hog", &["--disk", "100M"]);
    host.create("neighbour");
    let fill = "dd if=/dev/zero of=/root/big bs=1M 2>&1 | grep 'No space left' && \
                test $(stat -c %s /root/big) -gt 90000000 -a $(stat -c %s /root/big) -lt 110000000";
    run(&host, "hog", fill);
    assert_turn_commits(&host, "neighbour");
    host.kill_and_restore("hog");
    run(
        &host,
        "hog",
        "! dd if=/dev/zero of=/root/more bs=1M 2>/dev/null",
    );
    run(&host, "hog", &format!("rm /root/big /root/more; {fill}"));
    // The number of files is limited too.
    let files = "rm /root/big; mkdir /root/d; cd /root/d; \
                 ! python3 -c 'for i in range(100000): open(str(i), \"w\").close()' 2>/dev/null";
    run(&host, "hog", files);
    assert_turn_commits(&host, "neighbour");
    let shown = host.cli(["sandbox", "show", "hog"]).json();
    assert_eq!(shown["limits"]["disk_bytes"], 100 << 20, "{shown}");
}

#[test]
fn sandboxes_cannot_fill_the_disk_of_the_store() {
    // Each sandbox may have 256 MiB, and there are about 400 for all of them.
    let host = TestHost::with_disk(700);
    host.create("neighbour");
    for name in ["a", "b", "c"] {
        host.create(name);
        run(
            &host,
            name,
            "! dd if=/dev/zero of=/root/big bs=1M 2>/dev/null",
        );
        assert_turn_commits(&host, "neighbour");
    }
    host.cli(["sandbox", "rm", "b", "c"]).json();
    // Files that change in every turn fill the store instead. Such turns are refused before the
    // neighbour's turns fail.
    let rewrite = "rm -f /root/big; head -c 30000000 /dev/urandom > /root/big; true";
    let refused = (0..30).find_map(|_| {
        let done = host.cli(["exec", "a", "--", "sh", "-c", rewrite]);
        assert_turn_commits(&host, "neighbour");
        (done.code != 0).then_some(done)
    });
    let refused = refused.expect("the store takes everything");
    assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");
    assert!(refused.stdout.contains("nearly full"), "{refused:?}");
}

#[test]
fn garbage_of_removed_sandboxes_is_collected_when_the_disk_runs_short() {
    let host = TestHost::with_disk(630);
    host.create("neighbour");
    run(&host, "neighbour", "echo kept > /root/kept");
    host.create("hog");
    let free_before = count_free_mib(&host);
    run(&host, "hog", "head -c 50M /dev/urandom > /root/big");
    host.cli(["sandbox", "rm", "--forget", "hog"]).json();
    // The removal frees the sandbox's disk, but only a collection frees the 50 MiB in the store.
    wait_until("the space is back", || {
        count_free_mib(&host) > free_before - 25
    });
    assert_turn_commits(&host, "neighbour");
    host.kill_and_restore("neighbour");
    run(&host, "neighbour", "grep kept /root/kept");
}

#[test]
fn fork_bomb_finds_no_more_processes_than_its_limit() {
    let host = SharedHost::borrow();
    let id = create_with(&host, "bomb", &["--pids", "100"]);
    host.create("neighbour");
    let bomb = "bomb() { bomb | bomb & }; bomb; sleep 100000";
    let mut exec = host.command(["exec", "bomb", "--", "sh", "-c", bomb]);
    let exec = exec.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut exec = exec.expect("the command line runs");
    for _ in 0..10 {
        assert_turn_commits(&host, "neighbour");
        // One scan also counts successors of processes that died during it.
        let (first, second) = (host.processes(&id), host.processes(&id));
        assert!(first.iter().filter(|pid| second.contains(pid)).count() <= 100);
    }
    host.cli(["restore", "--force", "bomb"]).json();
    exec.wait().expect("it ended with its sandbox");
    // The newest checkpoint may hold the bomb, which would leave no pid for a script.
    host.cli(["rollback", "bomb", "--to", "@1"]).json();
    let too_many = r#"trap 'kill $pids' EXIT
        for i in $(seq 200); do sleep 1000 >/dev/null 2>&1 & pids="$pids $!"; done"#;
    assert_script_failed(&host.try_exec("bomb", too_many), "Cannot fork");
    let limit = host.cli(["sandbox", "show", "bomb"]).json();
    assert_eq!(limit["limits"]["pids"], 100, "{limit}");
    assert_turn_commits(&host, "neighbour");
}

#[test]
fn memory_of_processes_and_shared_files_is_limited_also_after_a_restore() {
    let host = SharedHost::borrow();
    create_with(&host, "hog", &["--memory", "200M"]);
    host.create("neighbour");
    let allocate = "! python3 -c 'b\"x\" * (300 << 20)'";
    run(&host, "hog", allocate);
    assert_turn_commits(&host, "neighbour");
    // Files in memory count again after the restore.
    run(&host, "hog", "head -c 120M /dev/zero > /dev/shm/file");
    host.kill_and_restore("hog");
    run(
        &host,
        "hog",
        "test $(stat -c %s /dev/shm/file) = $((120 << 20))",
    );
    run(&host, "hog", "! python3 -c 'b\"x\" * (120 << 20)'");
    run(
        &host,
        "hog",
        "rm /dev/shm/file; python3 -c 'b\"x\" * (120 << 20)'",
    );
    assert_turn_commits(&host, "neighbour");
}

#[test]
fn sandbox_without_limits_gets_those_of_the_daemon() {
    let options = [
        "--sandbox-memory=300M",
        "--sandbox-pids=50",
        "--sandbox-disk=64M",
    ];
    let host = TestHost::with_options(options.map(Into::into));
    let created = host.create("a");
    let limits = &created["limits"];
    assert_eq!(limits["memory_bytes"], 300 << 20, "{created}");
    assert_eq!(limits["disk_bytes"], 64 << 20, "{created}");
    run(
        &host,
        "a",
        "! dd if=/dev/zero of=/root/big bs=1M count=100 2>/dev/null",
    );
    run(&host, "a", "! python3 -c 'b\"x\" * (400 << 20)'");
}

#[test]
fn dumps_wait_for_memory_and_large_ones_go_to_the_disk() {
    // Two dumps of 100 MiB do not fit at once, and one of 300 MiB never does.
    let host = TestHost::with_options(["--dump-memory=250M".into()]);
    for name in ["a", "b", "large"] {
        host.create(name);
    }
    std::thread::scope(|scope| {
        for name in ["a", "b"] {
            scope.spawn(|| run(&host, name, HOLD_MEMORY));
        }
    });
    // The process images include a deleted file that is still open. This makes the dump large.
    let hold_file = "nohup sh -c 'exec 9<>/root/gone; rm /root/gone; echo > /root/ready; sleep 100000' \
                     >/dev/null 2>&1 & while ! test -e /root/ready; do sleep 0.1; done";
    let make_file = "head -c 300000000 /dev/urandom > /root/gone";
    run(&host, "large", &format!("{make_file}; {hold_file}"));
    assert!(
        host.log().contains("too large for memory"),
        "{}",
        host.log()
    );
    for name in ["a", "b", "large"] {
        host.kill_and_restore(name);
        let sleeps = run(&host, name, "pgrep -f '[1]00000' >/dev/null");
        assert_eq!(exit_code_of(&sleeps), Some(0));
    }
}
