//! Sleeps, stops and shutdowns keep everything and repeat nothing. `failover/departures.rs` has
//! moves and drains, and `teams/test_sleep.py` has idleness.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of, stdout_of, verdict_of};
use tidepool_cluster_tests::plain_runc::find_runc;
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

/// Appends the next number to a file of the host, without a rest.
const NUMBERS: &str = r#"python3 -c '
import itertools
out = open("/out/numbers", "ab", 0)
for n in itertools.count(): out.write(b"%d\n" % n)' >/dev/null 2>&1 &
until [ -s /out/numbers ]; do sleep 0.02; done"#;
/// Leaves a process that cannot be dumped.
const TRACED: &str = r#"(python3 -c '
import ctypes, os, time
while not os.path.exists("/root/attach"): time.sleep(0.02)
ctypes.CDLL(None).ptrace(0, 0, 0, 0); os.mknod("/root/traced"); time.sleep(1e6)
'; true) >/dev/null 2>&1 &"#;

fn run_cli(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

fn show(host: &TestHost, name: &str) -> Value {
    host.cli(["sandbox", "show", name]).json()
}

/// Waits for more numbers of [`NUMBERS`], and checks that each is there once.
fn check_numbers(out: &Path) {
    let size = || fs::metadata(out.join("numbers")).unwrap().len();
    let before = size();
    wait_until("the numbers go on", || size() > before);
    let text = fs::read_to_string(out.join("numbers")).unwrap();
    let whole = text.rsplit_once('\n').unwrap().0;
    let wrong = (whole.lines().enumerate()).find(|(n, line)| *line != n.to_string());
    assert_eq!(wrong, None);
}

#[test]
fn sleep_stop_and_shutdown_keep_ignored_files_and_repeat_no_work() {
    let (mut host, out) = (TestHost::new(), tempfile::tempdir_in("/var/tmp").unwrap());
    let mount = format!("--mount {}:/out", out.path().display());
    run_cli(&host, &format!("sandbox create busy small {mount}")).json();
    run_cli(&host, "sandbox create quiet small --ignore *.log").json();
    host.exec("quiet", "touch /root/main.c");
    host.exec("busy", NUMBERS);
    let mut log = String::new();
    for way in ["sleep", "stop", "stop --files-only", "pause", "shutdown"] {
        let written = host.exec("quiet", &format!("echo {way} >>/root/a.log"));
        assert_eq!(verdict_of(&written), "clean", "{way}");
        log += &format!("{way}\n");
        // A stop without memory ends the program.
        let names = match way {
            "stop --files-only" => &["quiet"][..],
            _ => &["quiet", "busy"],
        };
        if way == "shutdown" {
            host.shut_down();
            host.start();
        }
        for name in names.iter().filter(|_| way != "shutdown") {
            run_cli(&host, &format!("sandbox {way} {name}")).json();
            if way == "pause" {
                run_cli(&host, &format!("sandbox stop {name}")).json();
            }
            if way != "sleep" {
                run_cli(&host, &format!("restore {name}")).json();
            }
        }
        assert_eq!(stdout_of(&host.exec("quiet", "cat /root/a.log")), log);
        host.exec("busy", "true");
        check_numbers(out.path());
    }

    host.exec("quiet", "echo fork >>/root/a.log");
    run_cli(&host, "fork quiet copy").json();
    let forked = host.exec("copy", "cat /root/a.log");
    assert_eq!(stdout_of(&forked), log + "fork\n");
}

#[test]
fn sandbox_that_cannot_be_dumped_stays_unless_its_machine_shuts_down() {
    let mut host = TestHost::new();
    let strict = run_cli(&host, "sandbox create strict small --require-processes");
    let ids = [host.create("plain"), strict.json()].map(|sandbox| id_of(&sandbox));
    start_counter(&host, "strict");
    for id in &ids {
        host.exec(id, TRACED);
        host.touch_inside(id, "/root/attach");
        let traced = host.upper_dir(id).join("root/traced");
        wait_until("it is traced", || traced.exists());
    }
    for way in ["sleep", "stop"] {
        let refused = run_cli(&host, &format!("sandbox {way} plain"));
        assert!(refused.stderr.contains("trace"), "{refused:?}");
        assert_eq!(show(&host, "plain")["state"], "running");
        assert_eq!(stdout_of(&host.exec("plain", "echo runs")), "runs\n");
    }

    for id in &ids {
        host.touch_inside(id, "/root/late");
    }
    host.shut_down();
    host.start();
    assert_eq!(
        stdout_of(&host.exec("plain", "ls /root/late")),
        "/root/late\n"
    );
    assert_eq!(ask_counter(&host, "strict"), Some(2));
    let told = |name| host.cli(["events", "--sandbox", name]).stdout;
    assert!(told("plain").contains("without its processes"));
    let told = told("strict");
    let (before, _) = told.split_once(" has its newest files").expect(&told);
    let files = before.rsplit(' ').next().unwrap();
    run_cli(&host, &format!("rollback strict --to {files}")).json();
    assert_eq!(
        stdout_of(&host.exec("strict", "ls /root/late")),
        "/root/late\n"
    );
}

#[test]
fn fork_whose_daemon_dies_after_the_commit_starts_with_the_next_daemon() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (runc, victim) = (dir.path().join("runc"), dir.path().join("victim"));
    let script = format!(
        "#!/bin/sh\npid=$(cat {0} 2>/dev/null) && rm {0} && kill -9 $pid && exit 1\n\
         exec {1} \"$@\"\n",
        victim.display(),
        find_runc().display(),
    );
    fs::write(&runc, script).unwrap();
    fs::set_permissions(&runc, fs::Permissions::from_mode(0o755)).unwrap();
    let mut host = TestHost::with_options(["--runc".into(), runc.into()]);
    host.create("a");
    host.exec("a", "echo kept >/root/note");
    fs::write(&victim, host.daemon_pid().to_string()).unwrap();
    let fork = "fork a b --key once --checkpoint @2";
    run_cli(&host, fork).assert_refused(EXIT_UNAVAILABLE, "connection");
    host.kill();
    host.start();
    assert_eq!(run_cli(&host, fork).json()["sandbox"]["state"], "running");
    assert_eq!(stdout_of(&host.exec("b", "cat /root/note")), "kept\n");
}
