//! Sandboxes that leave their host while they are paused, or while they cannot be dumped.

use std::fs;

use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, wait_until};

use super::{IS_TICKING, host_of};

/// Writes without a rest, so that any moment of running shows. Its memory is restored lazily.
const WRITER: &str = r#"python3 -c '
held, ticks = b"x" * (12 << 20), open("/root/ticks", "ab", 0)
while True: ticks.write(b"\n")' >/dev/null 2>&1 &
until [ -s /root/ticks ]; do sleep 0.02; done
printf '#!/bin/sh\necho ran >> /root/hook' > /etc/tidepool/on-restore
chmod +x /etc/tidepool/on-restore"#;
/// Is traced from `/root/attach` until `/root/detach`.
const TRACED: &str = r#"(python3 -c '
import ctypes, os, time
def wait(path):
    while not os.path.exists(path): time.sleep(0.02)
wait("/root/attach"); ctypes.CDLL(None).ptrace(0, 0, 0, 0); os.mknod("/root/traced")
wait("/root/detach")'; true) >/dev/null 2>&1 &"#;

/// Waits until a sandbox has started on another host than `old`, and returns that.
fn wait_for_arrival(asked: &TestHost, name: &str, old: usize) -> usize {
    wait_until("it has arrived", || {
        let shown = asked.cli(["sandbox", "show", name]);
        shown.code == 0 && {
            let shown = shown.json();
            shown["host"] != format!("host-{old}")
                && (shown["state"] == "running" || shown["state"] == "paused")
        }
    });
    host_of(asked, name)
}

#[test]
fn paused_sandbox_never_runs_over_a_restart_a_failover_a_move_and_a_drain() {
    let mut fleet = Fleet::new(3);
    let id = id_of(&fleet.host(2).create("a"));
    fleet.host(2).exec("a", WRITER);
    fleet.host(2).cli(["sandbox", "pause", "a"]).json();
    let count_ticks = |fleet: &Fleet| {
        let host = fleet.host(host_of(fleet.host(0), "a"));
        assert_eq!(host.cli(["sandbox", "show", "a"]).json()["state"], "paused");
        let ticks = fs::metadata(host.upper_dir(&id).join("root/ticks"));
        ticks.expect("it exists").len()
    };
    let ticks = count_ticks(&fleet);

    fleet.kill_machine(2);
    let first = wait_for_arrival(fleet.host(0), "a", 2);
    assert_eq!(count_ticks(&fleet), ticks, "failover");
    let (host, second) = (fleet.host(0), format!("host-{}", 1 - first));
    host.cli(["checkpoint", "create", "a"]).json();
    host.cli(["sandbox", "move", "a", &second]).json();
    assert_eq!(count_ticks(&fleet), ticks, "move");
    host.cli(["host", "drain", &second]).json();
    wait_for_arrival(host, "a", 1 - first);
    assert_eq!(count_ticks(&fleet), ticks, "drain");
    fleet.host_mut(first).kill();
    fleet.host_mut(first).start();
    let host = fleet.host(0);
    wait_for_arrival(host, "a", 1 - first);
    assert_eq!(count_ticks(&fleet), ticks, "restart");

    host.cli(["sandbox", "resume", "a"]).json();
    let resumed = host.exec("a", &format!("cat /root/hook; {IS_TICKING}"));
    assert_eq!(stdout_of(&resumed), "ran\nalive\n");
    // A user's restore ends a pause, also for later hosts.
    host.cli(["sandbox", "pause", "a"]).json();
    host.cli(["restore", "--force", "a"]).json();
    host.cli(["host", "drain", "--undo", &second]).json();
    let moved = host.cli(["sandbox", "move", "a", &second]).json();
    assert_eq!(moved["state"], "running");
}

#[test]
fn drain_keeps_the_files_of_a_traced_sandbox_and_waits_if_it_requires_its_processes() {
    let fleet = Fleet::new(2);
    let host = fleet.host(0);
    let strict = [
        "sandbox",
        "create",
        "strict",
        "small",
        "--require-processes",
    ];
    let ids = [host.create("plain"), host.cli(strict).json()].map(|s| id_of(&s));
    start_counter(host, "strict");
    for id in &ids {
        host.exec(id, TRACED);
        host.touch_inside(id, "/root/attach");
        let traced = host.upper_dir(id).join("root/traced");
        wait_until("it is traced", || traced.exists());
    }
    host.exec("plain", "true");
    host.touch_inside(&ids[0], "/root/late");
    host.cli(["sandbox", "create", "quiet", "small", "--ignore", "*.log"])
        .json();
    host.exec("quiet", "echo ignored >/root/a.log");
    let planned = fleet.host(1).cli(["host", "drain", "host-0", "--dry-run"]);
    let warnings = planned.json()["warnings"].to_string();
    assert!(warnings.contains("sandbox plain"), "{warnings}");

    host.cli(["host", "drain", "host-0"]).json();
    wait_for_arrival(host, "plain", 0);
    let found = host.exec("plain", "ls /root/late");
    assert_eq!(stdout_of(&found), "/root/late\n");
    wait_for_arrival(host, "quiet", 0);
    let found = host.exec("quiet", "cat /root/a.log");
    assert_eq!(stdout_of(&found), "ignored\n");
    for (name, kind) in [("plain", "sandbox.unsaved"), ("strict", "sandbox.blocked")] {
        wait_until(kind, || {
            host.cli(["events", "--sandbox", name])
                .stdout
                .contains(kind)
        });
    }
    assert_eq!(host_of(fleet.host(1), "strict"), 0);
    host.exec(
        "strict",
        "touch /root/detach; while grep -qs 'TracerPid:.[1-9]' /proc/*/status; do sleep 0.02; done",
    );
    wait_for_arrival(host, "strict", 0);
    assert_eq!(ask_counter(host, "strict"), Some(2));
}
