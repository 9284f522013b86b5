//! Users of a host cannot run a sandbox's setuid programs, and a sandbox cannot change the host's
//! devices.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use tidepool_cluster_tests::output::{assert_script_failed, exit_code_of, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, SharedHost, TestHost};

/// A user without any rights.
const NOBODY: &str = "65534";

#[test]
fn user_of_the_host_cannot_run_setuid_program_of_a_sandbox() {
    let host = TestHost::new();
    let id = id_of(&host.create("a"));
    host.exec(
        "a",
        "cp /bin/sh /root/sh; chmod 4755 /root/sh; chmod 755 /root",
    );
    let dir = host.sandbox_dir(&id);
    for program in ["disk/upper/root/sh", "merged/root/sh"] {
        let program = dir.join(program);
        let mode = std::fs::metadata(&program).expect("the copy").mode();
        assert_ne!(mode & 0o4000, 0, "it is setuid");
        // `setpriv` starts a shell first, so no right of root is left when `program` starts.
        let run = Command::new("setpriv")
            .env("LC_ALL", "C")
            .args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"])
            .args(["sh", "-c", "exec \"$0\" -c 'id -u'"])
            .arg(&program)
            .output()
            .expect("setpriv runs");
        // A shell exits with 126 if it cannot execute a program.
        CommandOutput::from(run).assert_refused(126, "Permission denied");
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("the mounts");
    // The closed state directory stopped the user above. `nosuid` is a second barrier.
    for name in ["disk", "merged"] {
        let point = dir.join(name).display().to_string();
        let is_there = |line: &&str| line.split(' ').nth(1) == Some(&point);
        let mount = mounts.lines().find(is_there).expect("it is mounted");
        assert!(mount.contains("nosuid,nodev"), "{mount}");
    }
    for closed in [host.state(), host.dump_dir()] {
        let mode = std::fs::metadata(&closed).expect("a directory").mode();
        assert_eq!(mode & 0o777, 0o700, "{}", closed.display());
    }
}

#[test]
fn root_inside_cannot_change_devices_of_the_host() {
    let host = SharedHost::borrow();
    host.create("a");
    // With a process to restore, CRIU makes the mounts: masked files are then the host's /dev/null.
    host.exec("a", "nohup sleep 1000 >/dev/null 2>&1 &");
    host.kill_and_restore("a");
    let before = std::fs::metadata("/dev/null").expect("there").permissions();
    let change =
        "for f in /dev/null /proc/kcore /proc/keys /proc/timer_list; do chmod 640 $f; done";
    let changed = host.try_exec("a", change);
    let after = std::fs::metadata("/dev/null").expect("there").permissions();
    std::fs::set_permissions("/dev/null", before.clone()).expect("as it was");
    assert_eq!(after, before);
    assert_script_failed(&changed, "Operation not permitted");
}

#[test]
fn setuid_program_gives_root_inside_only_also_after_restores() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    host.exec("a", "cp /bin/bash /tmp/bash; chmod 4755 /tmp/bash");
    let as_nobody = |script: &str| {
        let args = [
            "exec",
            "a",
            "--user",
            NOBODY,
            "--",
            "/tmp/bash",
            "-pc",
            script,
        ];
        stdout_of(&host.cli(args).json())
    };
    as_nobody("(sleep infinity; true) >/dev/null 2>&1 &");
    for _ in 0..2 {
        assert_eq!(host.kill_and_restore("a")["processes_restored"], 2);
        let seen =
            as_nobody("id -u; grep CapEff /proc/self/status; head -c1 /proc/1/environ; true");
        assert_eq!(seen, "0\nCapEff:\t00000000a80425fb\n");
    }
    for pid in host.processes(&id) {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it lives");
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
        let mut ids = ids.expect("user ids").split_whitespace();
        assert!(
            ids.all(|id| id.parse::<u32>().unwrap() >= 0x7000_0000),
            "{status}"
        );
    }
}

#[test]
fn nested_namespaces_work_only_on_request_and_their_changes_are_kept() {
    let host = SharedHost::borrow();
    host.create("plain");
    host.cli(["sandbox", "create", "a", "small", "--nested-namespaces"])
        .json();
    let confined = "unshare --map-root-user --mount --pid --net --fork --mount-proc sh -ec \
        'mount -t tmpfs none /tmp; echo $$ >> /root/pids'";
    let refused = host.try_exec("plain", confined);
    assert_eq!(exit_code_of(&refused), Some(1));
    assert_script_failed(&refused, "unshare failed: Operation not permitted");
    host.exec("a", "sleep infinity >/dev/null 2>&1 &");
    for expected in ["1\n", "1\n1\n"] {
        host.exec("a", confined);
        assert_eq!(host.kill_and_restore("a")["processes_restored"], 1);
        assert_eq!(stdout_of(&host.exec("a", "cat /root/pids")), expected);
    }
    // Nothing covers `/proc` here, but its files of the host belong to the host's root.
    let reach = "head -c1 /proc/kcore || test -w /proc/sysrq-trigger || \
        test -w /proc/sys/kernel/core_pattern || echo refused";
    assert_eq!(stdout_of(&host.exec("a", reach)), "refused\n");

    // CRIU cannot dump a process that stays in such a namespace. The turn says so.
    let stays = "unshare --map-root-user sh -c 'touch /root/up; exec sleep infinity' \
        >/dev/null 2>&1 & until test -e /root/up; do sleep 0.01; done";
    let turn = host.exec("a", stays);
    let uncovered = turn["turn"]["evidence"]["not_covered"].to_string();
    assert!(uncovered.contains("processes: "), "{turn}");
}
