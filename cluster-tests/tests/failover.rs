//! Sandboxes that outlive their host: failover, a host that comes back, moves and drains.

mod clones;
mod departures;
pub(crate) mod leases;
mod lent_paths;
mod links;
mod names;
mod old_records;
mod repair;
mod repetitions;
mod signals;
mod spot;

use std::ffi::OsStr;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{
    EXIT_FAILED, EXIT_NOT_FOUND, EXIT_UNAVAILABLE, id_of, stdout_of,
};
use tidepool_cluster_tests::{
    CommandOutput, Fleet, TestHost, program, run_command, send_signal, wait_until,
};

use crate::recovery::interrupted_dumps::{SLOW_DUMPS, stop_criu_in_a_dump};

/// Starts the ticker, a process that appends a line to a file every 0.1 s.
const TICKER: &str = "(while sleep 0.1; do echo >> /root/ticks; done) >/dev/null 2>&1 &";
/// Prints `alive` if the ticker runs.
const IS_TICKING: &str = "ticks() { cat /root/ticks 2>/dev/null | wc -l; }; before=$(ticks)
    for i in $(seq 100); do
        sleep 0.1
        if [ $(ticks) -gt $before ]; then echo alive; break; fi
    done";

/// Asks a host for the number of the host that runs a sandbox.
pub(crate) fn host_of(asked: &TestHost, sandbox: &str) -> usize {
    let shown = asked.cli(["sandbox", "show", sandbox]).json();
    let host = shown["host"].as_str().unwrap_or_default();
    let number = host.strip_prefix("host-").and_then(|n| n.parse().ok());
    number.unwrap_or_else(|| panic!("{sandbox} runs nowhere: {shown}"))
}

#[test]
fn sandbox_answers_on_another_host_after_its_own_died() {
    let mut fleet = Fleet::new(3);
    let id = id_of(&fleet.host(0).create("a"));
    fleet
        .host(0)
        .exec("a", &format!("echo 1 > /root/f; {TICKER}"));
    assert_eq!(host_of(fleet.host(1), "a"), 0, "any host answers");
    assert_eq!(stdout_of(&fleet.host(1).exec("a", "cat /root/f")), "1\n");

    // This command goes on from a checkpoint, and prints other times than its client has got.
    let clock = "until [ -e /root/go ]; do date +%N; sleep 0.1; done | tee /root/times";
    let mut clock = fleet
        .host(1)
        .command(["exec", "a", "--", "sh", "-c", clock]);
    let clock = clock.stdout(Stdio::piped()).spawn().expect("it runs");
    let times = fleet.host(0).upper_dir(&id).join("root/times");
    let measure_times = || std::fs::metadata(&times).map_or(0, |times| times.len());
    wait_until("the clock runs", || measure_times() > 0);
    fleet.host(0).cli(["checkpoint", "create", "a"]).json();
    let saved = measure_times();
    wait_until("the clock goes on", || measure_times() > saved);

    // The machine dies under a command. The client only waits.
    let script = format!("echo 2 >> /root/f; sleep 2; cat /root/f; {IS_TICKING}");
    let mut command = fleet
        .host(1)
        .command(["exec", "a", "--", "sh", "-c", &script]);
    let command = command.stdout(Stdio::piped()).spawn().expect("it runs");
    std::thread::sleep(Duration::from_secs(1));
    fleet.kill_machine(0);
    let answer = command.wait_with_output().expect("it ends").stdout;
    let answer: Value = serde_json::from_slice(&answer).expect("a document");
    assert_eq!(stdout_of(&answer), "1\n2\nalive\n", "{answer}");
    assert_eq!(answer["output_changed"], Value::Null, "{answer}");
    fleet.host(1).exec("a", "touch /root/go");
    let clock = CommandOutput::wait_for(clock).json();
    let times = fleet.host(1).exec("a", "cat /root/times");
    assert_eq!(stdout_of(&clock), stdout_of(&times));
    assert_eq!(clock["output_changed"], true, "{clock}");
    let holder = host_of(fleet.host(1), "a");
    assert_ne!(holder, 0);

    // The restarted host accepts sandboxes again.
    fleet.host_mut(0).start();
    fleet.wait_for_replicas(3);
    fleet.host(0).cli(["sandbox", "move", "a", "host-0"]).json();
    let moved = fleet
        .host(holder)
        .exec("a", &format!("cat /root/f; {IS_TICKING}"));
    assert_eq!(stdout_of(&moved), "1\n2\nalive\n", "{moved}");
    assert_eq!(host_of(fleet.host(holder), "a"), 0);
    fleet.host(1).cli(["host", "drain", "host-0"]).json();
    wait_until("host-0 is empty", || {
        let hosts = fleet.host(1).cli(["host", "list"]).json();
        hosts[0]["state"] == "draining" && hosts[0]["sandboxes"] == 0
    });
    assert_eq!(
        stdout_of(&fleet.host(0).exec("a", "tail -n 1 /root/f")),
        "2\n"
    );

    // `rm` without `--forget` only stops a sandbox. It then belongs to nobody: any host restores or
    // deletes it.
    fleet.host(1).cli(["sandbox", "rm", "a"]).json();
    fleet.host(2).cli(["restore", "a"]).json();
    assert_eq!(host_of(fleet.host(1), "a"), 2);
    assert_eq!(
        stdout_of(&fleet.host(1).exec("a", "tail -n 1 /root/f")),
        "2\n"
    );
    fleet.host(0).cli(["sandbox", "rm", "a"]).json();
    fleet.host(1).cli(["sandbox", "rm", "--forget", "a"]).json();
    assert_eq!(
        fleet.host(0).cli(["sandbox", "show", "a"]).code,
        EXIT_NOT_FOUND
    );
}

#[test]
fn move_sends_what_processes_wrote_before_its_pause() {
    // Otherwise the end of the writer's work would get a checkpoint before the move.
    let fleet = Fleet::with_options(2, |_| vec!["--checkpoint-idle-after=0s".into()]);
    let host = fleet.host(0);
    let id = id_of(&host.create("a"));
    // The writer takes long enough to make the last checkpoint too old for the move.
    let writer = "(until test -e /root/go; do sleep 0.02; done; head -c 12M /dev/urandom >/root/big
        sleep 2.1; touch /root/done; exec sleep 1000) >/dev/null 2>&1 &";
    let started = host.exec("a", writer);
    host.touch_inside(&id, "/root/go");
    let done = host.upper_dir(&id).join("root/done");
    wait_until("the file is written", || done.exists());
    host.cli(["sandbox", "move", "a", "host-1"]).json();

    let turns = host.cli(["turn", "list", "a"]).json();
    let later = turns.as_array().expect("a list").iter();
    let later = later.filter(|turn| turn["turn"].as_u64() > started["turn"]["turn"].as_u64());
    let is_large = |turn: &Value| turn["stats"]["sent_bytes"].as_u64() > Some(8 << 20);
    let sizes: Vec<bool> = later.map(is_large).collect();
    assert_eq!(sizes, [true, false, false], "{turns}");
    let size = stdout_of(&host.exec("a", "wc -c </root/big"));
    assert_eq!(size, format!("{}\n", 12 << 20));
}

#[test]
fn copy_stands_still_before_another_host_starts_its_own() {
    let mut fleet = Fleet::new(3);
    let id = id_of(&fleet.host(0).create("a"));
    fleet.host(0).exec("a", TICKER);
    let ticks = || {
        let file = fleet.host(0).upper_dir(&id).join("root/ticks");
        std::fs::read_to_string(file).map_or(0, |ticks| ticks.len())
    };
    wait_until("the ticker runs", || ticks() > 0);

    // A daemon that is stopped can neither renew its lease nor freeze anything.
    let signal = |name: &str| {
        let pid = fleet.host(0).daemon_pid().to_string();
        let sent = Command::new("kill").args([name, &pid]).status();
        assert!(sent.expect("kill runs").success());
    };
    signal("-STOP");
    wait_until("another host runs it", || {
        let shown = fleet.host(1).cli(["sandbox", "show", "a"]);
        serde_json::from_str::<Value>(&shown.stdout).is_ok_and(|s| s["host"].is_string())
    });
    let before = ticks();
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(ticks(), before, "the old copy still runs");
    assert_eq!(stdout_of(&fleet.host(2).exec("a", IS_TICKING)), "alive\n");

    signal("-CONT");
    wait_until("the old copy is gone", || {
        fleet.host(0).processes(&id).is_empty()
    });
    assert_eq!(stdout_of(&fleet.host(0).exec("a", IS_TICKING)), "alive\n");

    // After a power failure of all machines, each host restores its sandboxes.
    fleet.host(0).exec("a", "echo kept > /root/f");
    fleet.restart_all();
    let kept = fleet
        .host(0)
        .exec("a", &format!("cat /root/f; {IS_TICKING}"));
    assert_eq!(stdout_of(&kept), "kept\nalive\n", "{kept}");
}

#[test]
fn partitioned_host_stands_still_and_its_sandboxes_go_on_elsewhere() {
    let fleet = Fleet::new(3);
    let id = id_of(&fleet.host(0).create("a"));
    fleet.host(0).exec("a", TICKER);
    // Host 0 reaches only one other store node, which need not be the leader.
    fleet.separate(0, 2);
    let seen = fleet
        .host(1)
        .exec("a", &format!("echo 1 > /root/f; {IS_TICKING}"));
    assert_eq!(stdout_of(&seen), "alive\n", "{seen}");

    // Host 0 keeps running, cut off from both other hosts.
    fleet.separate(0, 1);
    wait_until("another host runs it", || {
        let shown = fleet.host(1).cli(["sandbox", "show", "a"]);
        let shown: Value = serde_json::from_str(&shown.stdout).unwrap_or_default();
        shown["host"].as_str().is_some_and(|host| host != "host-0")
    });
    let ticks = || {
        let file = fleet.host(0).upper_dir(&id).join("root/ticks");
        std::fs::read_to_string(file).map_or(0, |ticks| ticks.len())
    };
    let before = ticks();
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(ticks(), before, "the old copy still runs");
    let there = fleet
        .host(2)
        .exec("a", &format!("cat /root/f; {IS_TICKING}"));
    assert_eq!(stdout_of(&there), "1\nalive\n", "{there}");

    fleet.heal();
    wait_until("the old copy is gone", || {
        fleet.host(0).processes(&id).is_empty()
    });
    assert_eq!(stdout_of(&fleet.host(0).exec("a", IS_TICKING)), "alive\n");
}

#[test]
fn evacuated_host_hands_over_its_sandboxes_and_commands() {
    // The disk of host 1 counts as full.
    let full = |i| match i {
        1 => vec!["--keep-disk=1000T".into()],
        _ => Vec::new(),
    };
    let fleet = Fleet::with_options(3, full);
    for name in ["a", "b"] {
        fleet.host(0).create(name);
    }
    // The command still runs when its sandbox moves. It must not start a second time.
    let script = "echo run >> /root/runs; sleep 5; cat /root/runs";
    let mut command = fleet
        .host(1)
        .command(["exec", "a", "--", "sh", "-c", script]);
    let command = command.stdout(Stdio::piped()).spawn().expect("it runs");
    std::thread::sleep(Duration::from_millis(500));
    // With less than ten seconds left, an evacuation does not wait for the command's end.
    let evacuate = ["host", "evacuate", "host-0", "--deadline", "8s"];
    let left = fleet.host(2).cli(evacuate).json();
    assert_eq!(left["moved"], 2, "{left}");
    assert_eq!(left["remaining"], serde_json::json!([]));
    let answer = command.wait_with_output().expect("it ends").stdout;
    let answer: Value = serde_json::from_slice(&answer).expect("a document");
    assert_eq!(stdout_of(&answer), "run\n", "{answer}");
    assert_eq!(host_of(fleet.host(1), "a"), 2);
    // The evacuation ends when `b` has left; a command waits until it has arrived.
    fleet.host(1).exec("b", "true");
    assert_eq!(host_of(fleet.host(1), "b"), 2);
}

/// Writes a CRIU that restores no sandbox with the file `/unrestorable`. Returns the options with
/// which a daemon uses it.
fn write_picky_criu(path: &Path) -> Vec<OsString> {
    // Only the worker of a dump has TAR_OPTIONS. A worker's log lies in the sandbox's bundle.
    let script = r#"#!/bin/sh
if [ "$1" = swrk ] && [ -z "$TAR_OPTIONS" ]; then
    record="$(dirname "$(readlink /proc/$$/fd/2)")/record.json"
    upper="$(sed -n 's/.*"upper":"\([^"]*\)".*/\1/p' "$record")"
    [ ! -e "$upper/unrestorable" ] || exit 1
fi
PATH="${TIDEPOOL_CACHE:-$HOME/.cache/tidepool}/criu:$PATH"
exec "${TIDEPOOL_CRIU:-criu}" "$@"
"#;
    std::fs::write(path, script).expect("written");
    run_command("chmod", &["+x".as_ref(), path.as_os_str()]);
    // A host that is short of space would take the failure for a passing one.
    let space = "--keep-disk=1G";
    vec![space.into(), "--criu".into(), path.into()]
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn sandbox_that_no_host_can_restore_goes_back_only_if_it_accepts_that() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = write_picky_criu(&dir.path().join("criu"));
    let mut fleet = Fleet::with_options(3, |_| options.clone());
    let create = ["sandbox", "create", "--image", "small"];
    let stays = &["stays", "--if-unrestorable=wait"][..];
    for arguments in [
        stays,
        &["goes-back", "--if-unrestorable=older"],
        &["keeps-files"],
    ] {
        fleet.host(0).cli([&create[..], arguments].concat()).json();
        fleet.host(0).exec(arguments[0], "echo 1 > /root/f");
        let start = "echo 2 > /root/f; touch /unrestorable; sleep 1000 >/dev/null 2>&1 &";
        fleet.host(0).exec(arguments[0], start);
    }
    fleet.kill_machine(0);
    // By default a sandbox is never stranded, so the first command gets its answer.
    let kept = fleet
        .host(1)
        .exec("keeps-files", "cat /root/f && ! pgrep sleep");
    assert_eq!(stdout_of(&kept), "2\n", "{kept}");
    let shown = fleet.host(1).cli(["sandbox", "show", "keeps-files"]).json();
    assert!(
        shown["processes_lost"]
            .to_string()
            .contains("still has them"),
        "{shown}"
    );

    // A host goes back to an older checkpoint only at its second try.
    let read = ["exec", "goes-back", "--", "cat", "/root/f"];
    wait_until("it goes back", || fleet.host(1).cli(read).code == 0);
    let old = fleet.host(1).exec("goes-back", "cat /root/f");
    assert_eq!(stdout_of(&old), "1\n", "{old}");
    let shown = fleet.host(1).cli(["sandbox", "show", "goes-back"]).json();
    // Turn 1 is the creation of the sandbox, and turn 2 wrote "1".
    assert_eq!(shown["arrival"]["turn"], 2, "{shown}");
    assert!(shown["arrival"]["went_back"].is_string(), "{shown}");

    // Until all hosts have tried, a command may be refused as unavailable for another reason.
    wait_until("all hosts have tried", || {
        let refused = fleet.host(1).cli(["exec", "stays", "--", "true"]);
        assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");
        refused.stderr.contains("no host can restore it")
    });
    // The hosts try again now and then, and meanwhile the sandbox counts as starting.
    let show = || fleet.host(2).cli(["sandbox", "show", "stays"]).json();
    wait_until("it is stranded", || show()["stranded"].is_string());
    let is_listed = || {
        let status = fleet.host(1).cli(["status"]).json();
        status["conditions"]
            .to_string()
            .contains("sandbox_stranded")
    };
    wait_until("it is a condition", is_listed);
    wait_until("its events tell", || {
        let events = fleet.host(2).cli(["events", "--sandbox", "stays"]).stdout;
        events.contains("failover.failed") && events.contains("sandbox.stranded")
    });
    let rollback = ["rollback", "stays", "--to", "@2"];
    wait_until("it is rolled back", || {
        fleet.host(2).cli(rollback).code == 0
    });
    wait_until("the condition ends", || !is_listed());
    let old = fleet.host(1).exec("stays", "cat /root/f");
    assert_eq!(stdout_of(&old), "1\n", "{old}");
}

#[test]
fn running_sandbox_goes_on_if_the_processes_of_its_restore_fail() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut host = TestHost::with_options(write_picky_criu(&dir.path().join("criu")));
    let id = id_of(&host.create("a"));
    start_counter(&host, "a");
    host.exec("a", "touch /unrestorable; sleep 1000 >/dev/null 2>&1 &");
    let pids = host.processes(&id);
    for next in [2, 3] {
        let failed = host.cli(["restore", "--force", "a"]);
        assert!(failed.stderr.contains("runs on as before"), "{failed:?}");
        assert_eq!(host.processes(&id), pids);
        assert_eq!(ask_counter(&host, "a"), Some(next));
        // The next daemon adopts it under its new epoch.
        host.stop();
        host.start();
    }
    host.cli(["rollback", "a", "--to=@3"]).json();
    host.stop();
    host.start();
    assert_eq!(ask_counter(&host, "a"), Some(2));
    host.cli(["sandbox", "rm", "a"]).json();
    assert_eq!(host.find_leftovers(&[id]), [""; 0]);
}

#[test]
fn lease_that_lapses_during_a_dump_harms_neither_the_sandbox_nor_its_neighbour() {
    let fleet = Fleet::with_options(1, |_| vec![SLOW_DUMPS.into()]);
    let host = fleet.host(0);
    let id = id_of(&host.create("a"));
    let neighbour = id_of(&host.create("neighbour"));
    start_counter(host, "a");
    let (turn, criu) = stop_criu_in_a_dump(host, &id);
    send_signal("-STOP", host.daemon_pid());
    wait_until("the guard has frozen the host", || {
        leases::is_frozen(host, &neighbour)
    });
    send_signal("-CONT", host.daemon_pid());
    let answered = host.exec("neighbour", "echo here");
    send_signal("-CONT", criu);
    assert_eq!(stdout_of(&answered), "here\n", "{answered}");
    let turn = CommandOutput::wait_for(turn).json();
    assert_eq!(
        turn["turn"]["evidence"]["not_covered"],
        serde_json::json!([])
    );
    assert_eq!(ask_counter(host, "a"), Some(2));
}

#[test]
fn stranger_gets_neither_answers_nor_the_domain_key() {
    let fleet = Fleet::new(1);
    let dir = tempfile::tempdir().expect("a directory");
    let ask_as = |role: &[&str]| {
        let data = fleet.host(0).state().join("store");
        let out = dir.path().join(role.concat());
        let mut issue = vec![OsStr::new("issue-client"), "--role".as_ref()];
        issue.extend(role.iter().map(OsStr::new));
        issue.extend(["--data".as_ref(), data.as_os_str()]);
        issue.extend(["--out".as_ref(), out.as_os_str()]);
        run_command(program("tidepool-store"), &issue);
        let mut command = fleet.host(0).command(["image", "list"]);
        command.env("TIDEPOOL_HOSTS", fleet.addr(0));
        fleet.client(command.env("TIDEPOOL_IDENTITY", out))
    };
    assert_eq!(ask_as(&["user"]).json()[0]["name"], "small");
    assert_eq!(ask_as(&["operator"]).json()[0]["name"], "small");
    for role in ["user", "host"] {
        let refused = ask_as(&[role, "--domain", "b"]);
        assert!(refused.stdout.contains(r#""kind":"denied""#), "{refused:?}");
        assert_eq!(refused.code, 1);
    }

    let token = fleet.invite();
    // The end of a token is the secret with which a new host gets the domain key.
    let (start, end) = token.split_at(token.len() - 10);
    let other = if end.starts_with('A') { 'B' } else { 'A' };
    let altered = format!("{start}{other}{}", &end[1..]);
    let log = fleet.refuse(&altered);
    assert!(log.contains("this invitation has ended"), "{log}");
}

#[test]
fn stopped_sandbox_stays_stopped_after_a_failed_rollback() {
    let (fleet, dir) = (Fleet::new(1), tempfile::tempdir_in("/var/tmp").unwrap());
    let (host, mount) = (fleet.host(0), format!("{}:/mnt", dir.path().display()));
    host.cli(["sandbox", "create", "a", "small", "--mount", &mount])
        .json();
    host.exec("a", "touch /root/unwanted");
    host.cli(["sandbox", "rm", "a"]).json();
    let refusal = host.try_exec("a", "true")["error"]["message"].clone();
    assert!(refusal.to_string().contains("is not running"), "{refusal}");
    std::fs::remove_dir(&dir).unwrap();
    let failed = host.cli(["rollback", "a", "--to", "@1"]);
    failed.assert_refused(EXIT_FAILED, "No such file or directory");
    std::fs::create_dir(&dir).unwrap();
    assert_eq!(host.try_exec("a", "true")["error"]["message"], refusal);
    host.cli(["rollback", "a", "--to", "@1"]).json();
    assert_eq!(stdout_of(&host.exec("a", "ls /root")), "");
}
