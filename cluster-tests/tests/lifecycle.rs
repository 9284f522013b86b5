//! How commands and sandboxes end: by a signal, on request, or for lack of memory.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{
    EXIT_NOT_FOUND, EXIT_UNAVAILABLE, exit_code_of, id_of, stdout_of,
};
use tidepool_cluster_tests::{EXHAUST_MEMORY, SharedHost, TestHost, run_command, wait_until};

/// Starts a command in sandbox `a` and waits until its processes are there.
fn start(host: &TestHost, key: &str, script: &str, processes: usize) -> Child {
    let id = id_of(&host.cli(["sandbox", "show", "a"]).json());
    let mut command = host.command(["exec", "a", "--key", key, "--", "sh", "-c", script]);
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command line runs");
    // The list also holds init and the command's parent.
    let runs = || host.processes(&id).len() >= processes + 2;
    wait_until("the command runs", runs);
    child
}

fn list_commands(host: &TestHost) -> Value {
    host.cli(["command", "list", "a"]).json()
}

#[test]
fn command_whose_client_died_is_listed_and_killed() {
    let host = TestHost::new();
    host.create("a");
    let mut client = start(&host, "k", "trap '' TERM; sleep 1000", 2);
    wait_until("the daemon follows it", || {
        list_commands(&host)[0]["state"] == "running"
    });
    assert_eq!(list_commands(&host)[0]["key"], "k");
    client.kill().expect("it can be killed");
    client.wait().expect("it ends");
    wait_until("its client is missed", || {
        list_commands(&host)[0]["state"] == "detached"
    });

    let script = "trap '' TERM; sleep 1000";
    let mut next = host.command(["exec", "a", "--key", "k", "--", "sh", "-c", script]);
    let mut next = next
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    let notes = BufReader::new(next.stderr.take().expect("a pipe"));
    let note = notes.lines().next().expect("a note").expect("text");
    assert!(
        note.contains("sleep 1000") && note.ends_with("tidepool command kill a k"),
        "{note}"
    );
    host.cli(["command", "kill", "a", "k"]).json();
    assert_eq!(list_commands(&host)[0]["key"], "k", "it ignores SIGTERM");
    host.cli(["command", "kill", "a", "k", "--signal", "KILL"])
        .json();
    let next = next.wait_with_output().expect("it ends");
    let next: Value = serde_json::from_slice(&next.stdout).expect("JSON");
    assert_eq!(next["status"]["signal"], 9, "{next}");
    assert_eq!(list_commands(&host), json!([]));
    assert_eq!(host.cli(["command", "kill", "a", "k"]).code, EXIT_NOT_FOUND);
}

/// Takes a lease on a program, so that its start waits until this process ends.
const HOLD_PROGRAM: &str = r#"cp /bin/true /leased; exec python3 -c '
import fcntl, os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
fcntl.fcntl(os.open("/leased", os.O_RDONLY), fcntl.F_SETLEASE, fcntl.F_WRLCK)
os.mkdir("/held"); signal.sigwait([signal.SIGIO]); os.mkdir("/wanted"); signal.pause()'"#;

#[test]
fn command_that_is_still_starting_is_not_listed_as_detached() {
    let host = SharedHost::borrow();
    let upper = host.upper_dir(&id_of(&host.create("a")));
    let holder = start(&host, "holder", HOLD_PROGRAM, 1);
    wait_until("the lease is taken", || upper.join("held").exists());
    let mut slow = host.command(["exec", "a", "--key", "slow", "--", "/leased"]);
    let slow = slow.stdout(Stdio::null()).spawn();
    wait_until("the start waits", || upper.join("wanted").exists());
    let listed = list_commands(&host);
    assert_eq!(
        (&listed[0]["key"], &listed[1]),
        (&json!("holder"), &Value::Null)
    );
    host.cli(["command", "kill", "a", "holder"]).json();
    holder.wait_with_output().expect("it ends");
    assert!(slow.expect("it runs").wait().expect("it ends").success());
}

#[test]
fn command_that_outlived_its_daemon_is_listed_and_killed() {
    let mut host = TestHost::new();
    host.create("a");
    let client = start(&host, "k", "sleep 1000; true", 2);
    host.kill();
    client.wait_with_output().expect("it ends");
    host.start();
    let listed = list_commands(&host);
    assert_eq!(
        (&listed[0]["key"], &listed[0]["state"]),
        (&json!("k"), &json!("detached")),
        "{listed}"
    );
    assert_eq!(listed[0]["command"], "sh -c 'sleep 1000; true'");
    host.cli(["command", "kill", "a", "k"]).json();
    wait_until("the command ends", || list_commands(&host) == json!([]));
}

#[test]
fn removal_leaves_deletion_to_the_trash_and_spares_mounted_files() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    // The mount lies beside the sandbox's disk. A mount inside would be unmounted with the disk.
    let mount = host.sandbox_dir(&id).join("mount");
    fs::create_dir(&mount).expect("made");
    // `precious` is on the same file system, so the device number does not reveal the mount.
    let precious = host.state().join("precious");
    fs::create_dir(&precious).expect("made");
    fs::write(precious.join("file"), "kept").expect("written");
    run_command(
        "mount",
        &["--bind".as_ref(), precious.as_os_str(), mount.as_os_str()],
    );

    let removed = host.cli(["sandbox", "rm", "a"]);
    let is_gone = !host.sandbox_dir(&id).exists();
    host.kill();
    host.start();
    host.cli(["restore", "a"]).json();
    let kept = fs::read_to_string(precious.join("file"));
    unmount_below(&host.state(), "precious");
    assert_eq!(removed.code, 0, "{removed:?}");
    assert!(is_gone, "the directory left its place at once");
    assert_eq!(kept.expect("it was spared"), "kept");

    // Without the mount, the next daemon finishes the deletion.
    host.kill();
    host.start();
    let trash = host.state().join("trash");
    wait_until("the trash is empty", || {
        fs::read_dir(&trash).expect("the trash").count() == 0
    });
}

/// Unmounts the one mount below `dir` whose source ends with `source`.
fn unmount_below(dir: &Path, source: &str) {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("the mounts");
    let mut unmounted = 0;
    for line in table.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        if fields[3].ends_with(source) && Path::new(fields[4]).starts_with(dir) {
            run_command("umount", &[fields[4]]);
            unmounted += 1;
        }
    }
    assert_eq!(unmounted, 1, "{table}");
}

#[test]
fn removal_waits_for_a_start_that_is_under_way() {
    // A slow runc, so that the removal meets the creation.
    let dir = tempfile::tempdir().expect("a directory");
    let (runc, creating) = (dir.path().join("runc"), dir.path().join("creating"));
    let script = format!(
        r#"#!/bin/sh
PATH="${{TIDEPOOL_CACHE:-$HOME/.cache/tidepool}}/runc:$PATH"
case " $* " in *' create '*) touch {}; sleep 1;; esac
exec "${{TIDEPOOL_RUNC:-runc}}" "$@"
"#,
        creating.display()
    );
    fs::write(&runc, script).expect("written");
    run_command("chmod", &["+x".as_ref(), runc.as_os_str()]);
    let host = TestHost::with_options(["--runc".into(), runc.into()]);
    let mut create = host.command(["sandbox", "create", "a", "--image", "small"]);
    let create = create
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    wait_until("runc creates it", || creating.exists());
    host.cli(["sandbox", "rm", "a"]).json();
    let created = create.wait_with_output().expect("it ends");
    assert!(created.status.success(), "{created:?}\n{}", host.log());
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["state"], "dead", "{shown}");
    assert_eq!(host.find_leftovers(&[id_of(&shown)]), Vec::<String>::new());
}

/// Creates sandbox `a` with little memory, and a file in its newest checkpoint.
fn create_with_little_memory(host: &TestHost) -> String {
    let create = [
        "sandbox", "create", "a", "--image", "small", "--memory", "128M",
    ];
    let id = id_of(&host.cli(create).json());
    host.exec("a", "echo kept > /root/kept");
    id
}

#[test]
fn command_killed_for_lack_of_memory_is_explained() {
    let host = SharedHost::borrow();
    create_with_little_memory(&host);
    let hog = "x = b'x' * (400 << 20)";
    let killed = host.cli(["exec", "a", "--", "python3", "-c", hog]);
    assert_eq!(killed.code, 137, "{killed:?}");
    assert!(killed.stderr.contains("out of memory"), "{killed:?}");
    let turn: Value = serde_json::from_str(&killed.stdout).expect("JSON");
    let evidence = turn["turn"]["evidence"]["processes"].to_string();
    assert!(
        evidence.contains("out of memory: the kernel killed 1 process"),
        "{turn}"
    );
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(
        (&shown["state"], &shown["oom_kills"], &shown["last_death"]),
        (&json!("running"), &json!(1), &Value::Null),
        "{shown}"
    );
    let next = host.exec("a", "true");
    assert!(!next.to_string().contains("out of memory"), "{next}");
}

#[test]
fn sandbox_that_runs_out_of_memory_is_restored_three_times() {
    let host = SharedHost::borrow();
    let id = create_with_little_memory(&host);
    // The fourth death is final, until somebody restores it.
    for death_number in 1..=4 {
        host.expose_init(&id);
        let failed = host.cli(["exec", "a", "--", "sh", "-c", EXHAUST_MEMORY]);
        assert_eq!(failed.code, EXIT_UNAVAILABLE, "{failed:?}");
        assert!(failed.stderr.contains("ran out of memory"), "{failed:?}");
        // Commands wait for the restore.
        let next = host.cli(["exec", "a", "--", "cat", "/root/kept"]);
        let shown = host.cli(["sandbox", "show", "a"]).json();
        let death = &shown["last_death"];
        assert_eq!(death["reason"], "out_of_memory", "{shown}");
        if death_number < 4 {
            assert_eq!(stdout_of(&next.json()), "kept\n");
            let (id, epoch) = (json!(id), json!(death_number + 1));
            assert_eq!((&shown["id"], &shown["epoch"]), (&id, &epoch));
            assert_eq!(death["not_restored"], Value::Null);
        } else {
            assert_eq!(
                (next.code, &shown["state"]),
                (EXIT_UNAVAILABLE, &json!("dead")),
                "{shown}"
            );
            assert!(death["not_restored"].is_string(), "{shown}");
        }
    }
    host.cli(["restore", "a"]).json();
    host.exec("a", "test -e /root/kept");
}

#[test]
fn sandbox_that_ran_out_of_memory_without_a_daemon_is_restored_at_its_start() {
    let mut host = TestHost::new();
    let id = create_with_little_memory(&host);
    let script = format!("until test -e /root/go; do sleep 0.05; done; {EXHAUST_MEMORY}");
    let client = start(&host, "k", &script, 1);
    host.kill();
    client.wait_with_output().expect("it ends");
    host.expose_init(&id);
    host.touch_inside(&id, "/root/go");
    wait_until("it dies", || host.processes(&id).is_empty());
    host.start();
    let kept = host.exec("a", "cat /root/kept; test ! -e /root/go");
    assert_eq!(
        (stdout_of(&kept).as_str(), exit_code_of(&kept)),
        ("kept\n", Some(0))
    );
}

#[test]
fn sandbox_killed_from_outside_stays_dead() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    host.kill_sandbox(&id);
    let show = || host.cli(["sandbox", "show", "a"]).json();
    wait_until("its death is noticed", || {
        show()["last_death"]["reason"] == "killed"
    });
    assert_eq!(show()["state"], "dead");
    host.cli(["restore", "a"]).json();
    // An end on request is no death.
    host.cli(["sandbox", "rm", "a"]).json();
    assert_eq!(show()["last_death"], Value::Null);
}
