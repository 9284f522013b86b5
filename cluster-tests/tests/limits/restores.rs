//! Checkpoints of sandboxes that have reached a limit.

use std::fs;

use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};

use super::{create_with, run};

/// Takes every inode that becomes free.
const TAKE_INODES: &str = r#"mkdir /root/d; cd /root/d; python3 -c '
import os, time
count = 0
while True:
    try: os.mknod(str(count)); count += 1
    except OSError: open("/dev/shm/full", "w").close(); time.sleep(0.01)' >/dev/null 2>&1 &"#;
const COUNT_FILES: &str =
    "rm -f /dev/shm/full; until [ -e /dev/shm/full ]; do sleep 0.02; done; ls -f /root/d | wc -l";
/// Takes every pid that becomes free.
const TAKE_PIDS: &str = r#"python3 -c '
import os, time
while True:
    try: os.fork() or os.execlp("sleep", "sleep", "infinity")
    except OSError: open("/root/full", "w").close(); time.sleep(0.01)' >/dev/null 2>&1 &"#;
/// Its buffer is free after the kernel has killed it, so that init lives on.
const FILL_MEMORY: &str = "exec dd if=/dev/zero of=/dev/shm/fill bs=512k";

#[test]
fn sandbox_without_free_inodes_is_restored_and_gets_no_more() {
    let host = SharedHost::borrow();
    create_with(&host, "a", &["--disk", "16M"]);
    run(&host, "a", TAKE_INODES);
    let count_files = |name| stdout_of(&run(&host, name, COUNT_FILES));
    let before = count_files("a");
    host.kill_and_restore("a");
    assert_eq!(count_files("a"), before);
    host.cli(["fork", "a", "b"]).json();
    assert_eq!(count_files("b"), before);
    host.cli(["restore", "--force", "--files-only", "b"]).json();
    run(&host, "b", "grep -x b /etc/hostname && ! touch /root/more");
}

#[test]
fn sandbox_at_its_limit_of_pids_or_memory_is_restored_under_that_limit() {
    let host = SharedHost::borrow();
    let id = create_with(&host, "pids", &["--pids", "8"]);
    run(&host, "pids", TAKE_PIDS);
    wait_until("all pids are taken", || host.processes(&id).len() == 8);
    create_with(&host, "memory", &["--memory", "24M"]);
    host.try_exec("memory", FILL_MEMORY);

    check_forks(&host);
}

/// Forks both sandboxes and restores the forks.
fn check_forks(host: &TestHost) {
    let fork = |parent| {
        let name = format!("{parent}-fork");
        host.cli(["fork", parent, &name]).json();
        host.cli(["checkpoint", "create", &name]).json();
        id_of(&host.kill_and_restore(&name)["sandbox"])
    };
    let id = fork("pids");
    let full = host.sandbox_dir(&id).join("merged/root/full");
    let read_time = || fs::metadata(&full).and_then(|m| m.modified()).ok();
    let restored = read_time();
    wait_until("a fork fails", || read_time() != restored);
    assert_eq!(host.processes(&id).len(), 8);

    let id = fork("memory");
    let fill = format!("/proc/{}/root/dev/shm/fill", host.processes(&id)[0]);
    let read_mib = || fs::metadata(&fill).expect("it exists").len() >> 20;
    assert!((16..24).contains(&read_mib()), "{}", read_mib());
    let file = fs::File::options().write(true).truncate(true).open(&fill);
    drop(file.expect("it is emptied"));
    run(host, &id, "true");
    host.try_exec(&id, FILL_MEMORY);
    assert!((16..24).contains(&read_mib()), "{}", read_mib());
}

#[test]
fn orphans_that_shared_memory_are_restored_and_their_limit_returns() {
    let mut host = TestHost::new();
    create_with(&host, "a", &["--memory", "32M"]);
    let orphans = "python3 -c 'import os, time; held = b\"x\" * (12 << 20)\n\
                   for _ in range(3): os.fork() or time.sleep(1e5)' >/dev/null 2>&1";
    run(&host, "a", orphans);
    let restored = host.kill_and_restore("a");
    assert_eq!(restored["sandbox"]["memory_limit_raised"], true);
    host.stop();
    host.start();
    let is_raised = || host.cli(["sandbox", "show", "a"]).json()["memory_limit_raised"] == true;
    assert!(is_raised());
    let count = "$(cat /proc/*/comm | grep -c python3)";
    let end = format!("[ {count} = 3 ] && kill -9 -1 && until [ {count} = 0 ]; do :; done");
    run(&host, "a", &end);
    assert!(!is_raised());
    run(&host, "a", "! python3 -c 'b\"x\" * (33 << 20)'");
}

#[test]
fn restore_makes_missing_mount_points_and_restricts_devices() {
    let host = SharedHost::borrow();
    let [outer, inner] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    fs::write(inner.path().join("f"), "inner").expect("written");
    let mounts = [
        (outer.path().to_owned(), "/data"),
        (inner.path().to_owned(), "/data/deep/dir"),
    ];
    let mounts = mounts.map(|(source, at)| format!("--mount={}:{at}", source.display()));
    let id = create_with(&host, "a", &mounts.each_ref().map(String::as_str));
    run(
        &host,
        "a",
        "sleep 1000 >/dev/null 2>&1 & echo $! > /root/pid",
    );
    host.cli(["sandbox", "rm", "a"]).json();
    fs::remove_dir_all(outer.path().join("deep")).expect("removed");

    host.cli(["restore", "a"]).json();
    let check = "kill -0 $(cat /root/pid) && head -c1 /dev/zero >/dev/null && cat /data/deep/dir/f";
    assert_eq!(stdout_of(&run(&host, "a", check)), "inner");
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", host.processes(&id)[0]));
    let cgroups = cgroups.expect("it lives");
    // Only version 1 shows its rules.
    if let Some((_, cgroup)) = cgroups.lines().find_map(|l| l.split_once(":devices:")) {
        let rules = fs::read_to_string(format!("/sys/fs/cgroup/devices{cgroup}/devices.list"));
        let rules = rules.expect("it exists");
        assert!(
            rules.contains("c 1:3 rwm") && !rules.contains("*:* r"),
            "{rules}"
        );
    }
}
