//! Incidents in results, the mask, keys after a rollback, and time limits during freezes.

use std::process::Stdio;

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::counter::{ASK, start_counter};
use tidepool_cluster_tests::host::is_init;
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, SharedHost, TestHost, send_signal, wait_until};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::files::{ChangeFiles, FileChange, FileQuery};
use tidepool_proto::api::{ExecRequest, IncidentKind};
use tidepool_proto::turn::ExitStatus;

use crate::groups::{create_group, run_in};
use crate::masks::mask_delays;

/// Leaves a debugger attached, so that no checkpoint can hold the processes.
pub(crate) const TRACE: &str = r#"python3 -c 'import ctypes, os, time
child = os.fork()
if child: ctypes.CDLL(None).ptrace(16, child, 0, 0); open("/attached", "w").close()
time.sleep(999)' >/dev/null 2>&1 & until [ -e /attached ]; do sleep .05; done"#;

fn run(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

/// Sums up the incidents of a turn or a restore. A masked kind has an exclamation mark.
pub(crate) fn list_incidents(result: &Value) -> Vec<String> {
    let incidents = result["incidents"].as_array().into_iter().flatten();
    let name = |one: &Value| {
        let mark = if one["masked"] == true { "!" } else { "" };
        format!("{}{mark}", one["kind"].as_str().unwrap())
    };
    let names = Vec::from_iter(incidents.map(name));
    assert_eq!(
        result["masked"],
        names.iter().any(|name| name.ends_with('!')),
        "{result}"
    );
    names
}

/// Leaves out the freezes that mask nothing, which a busy machine causes by itself.
pub(crate) fn list_told(host: &TestHost, sandbox: &str) -> Vec<String> {
    let mut told = list_incidents(&host.exec(sandbox, "true")["turn"]);
    told.retain(|kind| kind != "host_freeze");
    told
}

#[test]
fn lost_processes_mask_the_next_result_once_and_their_event_outlives_the_sandbox() {
    let mut host = TestHost::new();
    run(&host, "sandbox create a small --label run=7").json();
    start_counter(&host, "a");
    let traced = host.exec("a", TRACE);
    assert_eq!(traced["turn"]["masked"], false, "nothing is lost yet");

    assert_eq!(
        list_incidents(&run(&host, "fork a bare --checkpoint @3 --files-only").json()),
        [""; 0]
    );
    let fork = run(
        &host,
        &format!("fork a f --checkpoint @{}", traced["turn"]["turn"]),
    )
    .json();
    assert_eq!(list_incidents(&fork), ["processes_lost!"]);
    // A fork of that fork has the same harm, although its own checkpoint lacks nothing.
    assert_eq!(
        list_incidents(&run(&host, "fork f g").json()),
        ["processes_lost!"]
    );
    assert_eq!(
        list_incidents(&host.kill_and_restore("a")),
        ["processes_lost!"]
    );

    // Neither a change of files, a restart nor a sleep uses the news up.
    let change = ChangeFiles {
        change: FileChange::MakeDir {
            path: "/new".into(),
        },
        user: None,
        service: None,
        key: String::new(),
        as_root: false,
    };
    host.api().ask(calls::change_files("a", &change)).unwrap();
    host.kill();
    host.start();
    run(&host, "sandbox sleep f").json();
    for sandbox in ["a", "f"] {
        let told = host.cli(["exec", sandbox, "--", "true"]);
        assert!(told.stderr.contains("this result is masked"), "{told:?}");
        assert_eq!(list_told(&host, sandbox), [""; 0]);
    }
    assert_eq!(list_told(&host, "bare"), [""; 0]);

    run(&host, "sandbox rm --forget a f g bare").json();
    let events = run(&host, "events --kind incident.processes_lost --label run=7").json();
    let events = events["events"].as_array().unwrap().iter();
    let found = Vec::from_iter(events.map(|e| json!([e["sandbox"], e["details"]["masked"]])));
    assert_eq!(found, ["f", "g", "a"].map(|name| json!([name, "true"])));
}

#[test]
fn failover_is_told_without_a_mask_and_a_planned_move_is_not_told() {
    let mut fleet = Fleet::new(3);
    run(fleet.host(0), "sandbox create a small --host host-1").json();
    start_counter(fleet.host(0), "a");
    run(fleet.host(0), "sandbox move a host-2").json();
    assert_eq!(list_told(fleet.host(0), "a"), [""; 0]);

    // A patch reads the store on the asked host, and the sandbox's host has to save first.
    start_edit(fleet.host(0), "a");
    let patch = run(fleet.host(0), "checkpoint diff a @1 --patch --dir /root").json();
    assert!(
        patch["text"].as_str().unwrap().contains("+edited"),
        "{patch}"
    );

    fleet.kill_machine(2);
    let next = fleet.host(0).exec("a", ASK);
    assert_eq!(stdout_of(&next), "2");
    let told = list_incidents(&next["turn"]);
    assert!(
        told.contains(&"failover".into()) && next["turn"]["masked"] == false,
        "{next}"
    );
    assert_eq!(list_told(fleet.host(0), "a"), [""; 0]);
}

/// Changes `/root/file` after the last turn, in a command with input that stays open.
fn start_edit(host: &TestHost, sandbox: &str) {
    let script = "read line; echo $line >/root/file; exec sleep 999";
    let request = ExecRequest {
        argv: ["sh", "-c", script].map(String::from).into(),
        stdin: true,
        background: true,
        checkpoint_every_ms: Some(0),
        key: "editor".into(),
        ..ExecRequest::default()
    };
    let api = host.api();
    api.start_command(sandbox, &request).unwrap();
    let input = serde_json::from_value(json!({"data": "ZWRpdGVkCg=="})).unwrap();
    api.ask(calls::send_input(sandbox, "editor", &input))
        .unwrap();
    let query = FileQuery {
        path: "/root/file".into(),
        ..FileQuery::default()
    };
    wait_until("the file is edited", || {
        (api.ask(calls::describe_path(sandbox, &query))).is_ok_and(|file| file.bytes > 0)
    });
}

#[test]
fn diffs_and_dry_runs_see_the_present_and_wake_nothing() {
    let host = TestHost::with_options(["--checkpoint-idle-after=0s".into()]);
    run(&host, "team create lab --image small").json();
    let token = |options: &str| {
        let made = run(&host, &format!("token create {options} --team lab")).json();
        made["token"].as_str().unwrap().to_owned()
    };
    let reader = token("reader --read-only");
    run(&host, "sandbox create a small --team lab").json();
    run(&host, "fork a f --team lab").json();
    run(&host, "fork a g --team lab").json();
    run(&host, "sandbox sleep a --team lab").json();
    let count_turns = || run(&host, "sandbox show lab~f").json()["turn"].clone();
    let diff = |token: &str| {
        let diff = host.cli_with_token(token, &["checkpoint", "diff", "f", "@1"]);
        (
            diff.stdout.contains("root/file"),
            diff.stderr.contains("newer changes"),
        )
    };
    assert_eq!(diff(&reader), (false, false));
    start_edit(&host, "lab~f");
    let before = count_turns();
    assert_eq!(diff(&reader), (false, true));
    assert_eq!(count_turns(), before);

    let dry = run(&host, "checkpoint merge f --into a --dry-run --team lab").json();
    assert!(dry["paths"].to_string().contains("root/file"), "{dry}");
    assert!(run(&host, "sandbox show lab~a").json()["asleep_since_ms"].is_u64());
    let saved = count_turns();
    assert_eq!([diff(&reader), diff(&token("writer"))], [(true, false); 2]);
    assert_eq!(count_turns(), saved, "unchanged files need no further turn");

    start_edit(&host, "lab~g");
    let back = run(&host, "rollback g --to @1 --team lab").json();
    let before_rollback = back["sandbox"]["turn"].as_u64().unwrap() - 1;
    let kept = run(
        &host,
        &format!("checkpoint diff lab~g @1 @{before_rollback}"),
    );
    assert!(kept.stdout.contains("root/file"), "{kept:?}");
}

#[test]
fn write_with_a_used_key_needs_the_same_content_and_tells_if_it_is_undone() {
    let host = SharedHost::borrow();
    host.create("a");
    let api = host.api();
    let write = |content: &'static str, mode| {
        let query = FileQuery {
            path: "/note".into(),
            key: "k".into(),
            mode,
            ..FileQuery::default()
        };
        calls::write_file("a", &query, content.into())
    };
    host.exec("a", "echo zero >/note");
    for _ in 0..2 {
        api.ask(write("one", None)).unwrap();
    }
    for other in [write("two", None), write("one", Some(0o600))] {
        assert_eq!(api.expect_failure(other).kind(), ErrorKind::Conflict);
    }
    assert_eq!(list_told(&host, "a"), [""; 0]);
    run(&host, "rollback a --to @2").json();
    api.ask(write("one", None)).unwrap();
    let next = host.exec("a", "cat /note");
    assert_eq!(stdout_of(&next), "zero\n");
    assert!(
        list_incidents(&next["turn"]).contains(&"replay!".into()),
        "{next}"
    );
}

/// Returns the freezer of a sandbox, as the host's lease guard and its evictions use it.
pub(crate) fn find_freezer(host: &TestHost, id: &str) -> std::path::PathBuf {
    let init = host.processes(id).into_iter().find(is_init).unwrap();
    let cgroups = std::fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap();
    let own = cgroups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .unwrap();
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter();
    let mut files =
        roots.map(|root| std::path::PathBuf::from(format!("{root}{own}/cgroup.freeze")));
    files.find(|file| file.exists()).unwrap()
}

#[test]
fn freeze_by_the_host_is_told_and_only_a_pause_counts_against_the_time_limit() {
    let host = TestHost::with_options(mask_delays());
    let id = id_of(&host.create("a"));
    host.create("clock");
    let api = host.api();
    let build = |key: &str, script: &str| ExecRequest {
        argv: ["sh", "-c", script].map(String::from).into(),
        background: true,
        stdin: true,
        timeout_ms: Some(12_000),
        key: key.into(),
        ..ExecRequest::default()
    };
    // A command of another sandbox shows when the same limit has passed.
    let outlast_limit = || {
        let waited = run(&host, "exec clock --timeout 12s -- sleep 999");
        assert!(waited.stdout.contains("timed_out"), "{waited:?}");
    };
    let finish = |sandbox: &str, request: &ExecRequest| {
        let end = serde_json::from_value(json!({"close": true})).unwrap();
        // A command that has timed out takes no input.
        let _ = api.ask(calls::send_input(sandbox, &request.key, &end));
        api.exec(sandbox, request).unwrap()
    };
    let (passing, failing) = (build("passing", "cat"), build("failing", "cat; exit 3"));
    host.create("paused");
    api.start_command("paused", &passing).unwrap();
    api.ask(calls::pause_sandbox("paused")).unwrap();
    for request in [&passing, &failing] {
        api.start_command("a", request).unwrap();
    }
    let freezer = find_freezer(&host, &id);
    std::fs::write(&freezer, "1").unwrap();
    outlast_limit();
    std::fs::write(&freezer, "0").unwrap();
    for (request, code) in [(&passing, 0), (&failing, 3)] {
        let ended = finish("a", request);
        assert_eq!(ended.status, ExitStatus::Code(code));
        assert!(
            ended
                .turn
                .incidents
                .find(IncidentKind::HostFreeze)
                .is_some(),
            "{ended:?}"
        );
        assert!(ended.turn.masked, "the exit code has no say: {ended:?}");
    }
    api.ask(calls::resume_sandbox("paused")).unwrap();
    let paused = finish("paused", &passing);
    assert_eq!(paused.status, ExitStatus::TimedOut);
    assert!(paused.turn.mask.is_empty(), "{paused:?}");
}

#[test]
fn time_out_behind_a_daemon_that_reads_no_output_is_masked() {
    let host = TestHost::with_options(mask_delays());
    let id = id_of(&host.create("a"));
    let script = "touch /began; until [ -e /go ]; do sleep 0.05; done; exec yes";
    let mut command = host.command(["exec", "a", "--timeout=8s", "--", "sh", "-c", script]);
    let client = command.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it runs", || host.upper_dir(&id).join("began").exists());
    send_signal("-STOP", host.daemon_pid());
    host.touch_inside(&id, "go");
    wait_until("init has ended the command", || {
        host.processes(&id).len() == 1
    });
    send_signal("-CONT", host.daemon_pid());
    let ended: Value = serde_json::from_str(&CommandOutput::wait_for(client).stdout).unwrap();
    assert_eq!(ended["status"], "timed_out");
    assert_eq!(list_incidents(&ended["turn"]), ["host_freeze!"]);
}

#[test]
fn turn_of_a_group_says_when_its_volumes_rule_out_a_restore_of_processes() {
    let host = SharedHost::borrow();
    let mount = json!({"volume": "v", "target": "/v", "subpath": "games"});
    let group = json!({"volumes": [{"name": "v"}], "services": [
        {"name": "writer", "image": "small", "mounts": [{"volume": "v", "target": "/usr/local"}]},
        {"name": "reader", "image": "small", "mounts": [mount]},
    ]});
    create_group(&host, "g", group);
    let enter = "mkdir /v/inner; cd /v/inner; sleep 999 >/dev/null 2>&1 &";
    run_in(&host, "g/reader", enter);
    let moved = host.exec("g", "mv /usr/local/games/inner /usr/local");
    let lacking = moved["turn"]["evidence"]["not_covered"].to_string();
    assert!(lacking.contains("has moved out of the mount"), "{lacking}");
    assert_eq!(
        list_incidents(&host.kill_and_restore("g")),
        ["processes_lost!"]
    );
}

#[test]
fn command_line_falls_back_on_the_hosts_that_it_has_learned() {
    let mut fleet = Fleet::new(3);
    let cache = tempfile::tempdir().unwrap();
    run(fleet.host(0), "team create lab --image small").json();
    let token = run(fleet.host(0), "token create me --team lab").json();
    let list = |fleet: &Fleet, cache: &std::path::Path| {
        let mut command = fleet.host(0).command(["sandbox", "list"]);
        command
            .env("TIDEPOOL_HOSTS", fleet.addr(2))
            .env("XDG_CACHE_HOME", cache);
        fleet.client(command.env("TIDEPOOL_TOKEN", token["token"].as_str().unwrap()))
    };
    wait_until("the command has learned the hosts", || {
        let listed = list(&fleet, cache.path());
        assert!(!listed.stderr.contains("no named host"), "{listed:?}");
        let files = std::fs::read_dir(cache.path().join("tidepool/hosts"));
        files.unwrap().count() == 1
    });
    fleet.kill_machine(2);
    assert_eq!(list(&fleet, "/dev/null".as_ref()).code, EXIT_UNAVAILABLE);
    wait_until("another host answers", || {
        let listed = list(&fleet, cache.path());
        listed.code == 0 && listed.stderr.contains("no named host answers")
    });
}
