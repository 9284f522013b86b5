//! Other software's mounts of the cgroups harm no host, and a host that cannot start sandboxes
//! says so and leaves its new work to others.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::plain_runc::find_runc;
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, run_command, wait_until};
use tidepool_proto::api::health::Severity;

const CONDITION: &str = "starts_failing";

fn run(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

fn find_host_of(host: &TestHost, sandbox: &str) -> Value {
    host.cli(["sandbox", "show", sandbox]).json()["host"].clone()
}

/// A runc that notes its calls, and fails while it is broken.
struct BreakableRunc(TempDir);

impl BreakableRunc {
    fn new() -> Self {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let [runc, calls, broken] = ["runc", "calls", "broken"].map(|name| dir.path().join(name));
        let script = format!(
            "#!/bin/sh\necho \"$*\" >>{calls:?}\n[ ! -e {broken:?} ] || exit 1\nexec {:?} \"$@\"\n",
            find_runc()
        );
        fs::write(&runc, script).unwrap();
        fs::set_permissions(&runc, fs::Permissions::from_mode(0o755)).unwrap();
        Self(dir)
    }

    fn list_options(&self) -> Vec<OsString> {
        let runc = self.0.path().join("runc");
        // A spare container from before the fault would still start.
        let spares = "--without-shortcut=spare-containers";
        vec!["--runc".into(), runc.into(), spares.into()]
    }

    fn break_down(&self) {
        fs::write(self.0.path().join("broken"), "").unwrap();
    }

    fn repair(&self) {
        fs::remove_file(self.0.path().join("broken")).unwrap();
    }

    fn count_calls_for(&self, container: &str) -> usize {
        let calls = fs::read_to_string(self.0.path().join("calls")).unwrap();
        calls
            .lines()
            .filter(|call| call.contains(container))
            .count()
    }
}

#[test]
fn host_works_after_a_second_mount_of_the_cgroups_has_gone() {
    let test = || {
        // No other test may see the second mount.
        // SAFETY: unsharing is dangerous only for file tables, which this call does not touch.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
        run_command("mount", &["--make-rslave", "/"]);
        let dir = tempfile::tempdir_in("/var/tmp").unwrap().keep();
        let other = dir.to_str().unwrap();
        run_command("mount", &["--rbind", "/sys/fs/cgroup", other]);
        // The real mounts are covered by copies, so that the second ones come first in the table.
        run_command("mount", &["--rbind", other, "/sys/fs/cgroup"]);
        let mut host = TestHost::prepare();
        host.start();
        run_command("umount", &["--lazy", other]);
        fs::remove_dir(&dir).unwrap();

        host.import_small();
        let id = id_of(&host.create("a"));
        host.exec("a", "sleep 1000 >/dev/null 2>&1 & echo $! >/root/pid");
        run(&host, "restore --force a").json();
        let found = host.exec("a", "kill -0 $(cat /root/pid) && echo alive");
        assert_eq!(stdout_of(&found), "alive\n");
        run(&host, "sandbox rm a").json();
        assert_eq!(host.find_leftovers(&[id]), Vec::<String>::new());
        assert!(!dir.exists());
    };
    std::thread::scope(|scope| scope.spawn(test).join().unwrap());
}

#[test]
fn failing_host_raises_a_condition_leaves_new_work_to_others_and_recovers() {
    let runc = BreakableRunc::new();
    let fleet = Fleet::with_options(2, |i| match i {
        1 => runc.list_options(),
        _ => Vec::new(),
    });
    let (working, failing) = (fleet.host(0), fleet.host(1));
    for name in ["parent", "asleep", "stopped"] {
        run(
            failing,
            &format!("sandbox create {name} small --host host-1"),
        )
        .json();
    }
    run(failing, "sandbox sleep asleep").json();
    run(failing, "sandbox stop stopped").json();

    // Even the request that meets the fault first succeeds.
    runc.break_down();
    assert_eq!(failing.create("first")["host"], "host-0");
    let condition = working.wait_for_condition(CONDITION);
    assert_eq!(condition.subject, "host-1");
    assert_eq!(condition.severity, Severity::Critical);
    assert!(condition.message.contains("runc create"), "{condition:?}");

    assert_eq!(failing.create("second")["host"], "host-0");
    run(failing, "fork parent single").json();
    run(failing, "fork parent many --count 2").json();
    run(failing, "restore stopped").json();
    failing.exec("asleep", "true");
    for name in ["single", "many-1", "many-2", "stopped", "asleep"] {
        assert_eq!(find_host_of(working, name), "host-0", "{name}");
    }
    assert_eq!(stdout_of(&failing.exec("parent", "echo runs")), "runs\n");
    let named = run(working, "sandbox create named small --host host-1");
    assert_eq!(named.code, EXIT_UNAVAILABLE, "{named:?}");
    assert!(format!("{named:?}").contains("all starts fail on host host-1"));

    runc.repair();
    failing.wait_for_end_of_condition(CONDITION);
    working.wait_for_end_of_condition(CONDITION);
    let mut number = 0;
    wait_until("the host gets sandboxes again", || {
        number += 1;
        failing.create(&format!("later-{number}"))["host"] == "host-1"
    });

    runc.break_down();
    let fork = run(failing, "fork parent unlucky").json();
    assert_eq!(fork["sandbox"]["host"], "host-0");
    runc.repair();
    failing.wait_for_end_of_condition(CONDITION);
}

#[test]
fn bad_input_raises_no_condition_and_a_failing_lone_host_tries_every_start() {
    let runc = BreakableRunc::new();
    let host = TestHost::with_options(runc.list_options());
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mount = format!("{}:/etc/passwd/below", dir.path().display());
    for _ in 0..3 {
        let refused = run(&host, &format!("sandbox create a small --mount {mount}"));
        assert!(
            format!("{refused:?}").contains("not a directory"),
            "{refused:?}"
        );
        assert_ne!(refused.code, 0);
    }
    assert_eq!(runc.count_calls_for("build-trial"), 3);
    let status = run(&host, "status").json().to_string();
    assert!(!status.contains("cannot start sandboxes"), "{status}");
    assert_eq!(host.find_leftovers(&[]), Vec::<String>::new());

    runc.break_down();
    for _ in 0..2 {
        let failed = run(&host, "sandbox create a small");
        assert!(
            format!("{failed:?}").contains("runc create failed"),
            "{failed:?}"
        );
        host.wait_for_condition(CONDITION);
    }
    runc.repair();
    host.create("a");
    host.wait_for_end_of_condition(CONDITION);
}
