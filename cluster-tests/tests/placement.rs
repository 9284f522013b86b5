//! Sandboxes go where they fit, and a full host moves them and kills none.

use std::ffi::OsString;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tidepool_cluster_tests::agents::{ScriptedModel, TestAgent};
use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, EXIT_UNAVAILABLE, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, wait_until};
use tidepool_model_server::script::Script;
use tidepool_model_server::server::Behavior;

fn run(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

fn show(host: &TestHost, name: &str) -> Value {
    host.cli(["sandbox", "show", name]).json()
}

fn limit_memory() -> Vec<OsString> {
    vec!["--total-memory=128MiB".into()]
}

/// Leaves a process with so much memory behind. It notes each of its starts in a file.
fn hold_memory(host: &TestHost, name: &str, mib: u64) {
    let script = format!(
        r#"python3 -c '
import os, time
held = b"x" * ({mib} << 20)
open("/root/pids", "a").write(f"{{os.getpid()}}\n"); time.sleep(1000)' >/dev/null 2>&1 &
until [ -s /root/pids ]; do sleep 0.02; done"#
    );
    host.exec(name, &script);
}

fn assert_holds_memory(host: &TestHost, name: &str) {
    let found = host.exec(name, "kill -0 $(cat /root/pids) && wc -l </root/pids");
    assert_eq!(stdout_of(&found), "1\n", "{name}: {found}");
}

#[test]
fn creations_spread_unless_they_name_a_host_and_a_rebalancing_evens_those_out() {
    let fleet = Fleet::new(2);
    let (first, second) = (fleet.host(0), fleet.host(1));
    for name in ["a", "b", "c", "d", "e"] {
        let created = run(
            second,
            &format!("sandbox create {name} small --host host-0"),
        );
        assert_eq!(created.json()["host"], "host-0");
    }
    assert!(show(second, "a")["placement"].to_string().contains("named"));
    let unknown = run(first, "sandbox create f small --host nowhere");
    assert_eq!(unknown.code, EXIT_NOT_FOUND, "{unknown:?}");

    let created = run(first, "sandbox create f small --key k").json();
    assert_eq!(created["host"], "host-1");
    assert!(show(first, "f")["placement"].to_string().contains("host-0"));
    for (host, options) in [(first, ""), (second, ""), (first, " --host host-0")] {
        let repeated = run(host, &format!("sandbox create f small --key k{options}"));
        assert_eq!(repeated.json()["id"], created["id"]);
    }
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mounting = format!(
        "sandbox create g small --mount {}:/mnt",
        dir.path().display()
    );
    assert_eq!(run(first, &mounting).json()["host"], "host-0");
    let fork = run(first, "fork a h --host host-1").json();
    assert_eq!(fork["sandbox"]["host"], "host-1");

    let count_moves = |line| run(second, line).json()["moves"].as_array().unwrap().len();
    wait_until("a rebalancing is due", || {
        count_moves("host rebalance --dry-run") > 0
    });
    assert_eq!(run(first, "host list").json()[0]["sandboxes"], 6);
    let moved = count_moves("host rebalance");
    assert!((1..=2).contains(&moved), "{moved}");
    wait_until("they have arrived", || {
        run(first, "host list").json()[1]["sandboxes"] == 2 + moved
    });
    assert_eq!(show(first, "g")["host"], "host-0");

    std::fs::write(dir.path().join("file"), "an image").unwrap();
    let import = format!("image import tiny {}", dir.path().display());
    run(second, &import).json();
    run(second, "sandbox create i tiny --host host-1").json();
    let beside_image = run(first, "sandbox create j tiny").json();
    assert_eq!(beside_image["host"], "host-1");
}

#[test]
fn full_host_evicts_and_a_full_cluster_refuses_waits_and_keeps_what_a_drain_cannot_move() {
    let fleet = Fleet::with_options(2, |_| limit_memory());
    let host = fleet.host(0);
    let names = ["a", "b", "c"];
    for name in names {
        run(host, &format!("sandbox create {name} small --host host-0")).json();
    }
    // Each host has room for one of them.
    hold_memory(host, "a", 70);
    hold_memory(host, "b", 70);
    wait_until("one has moved", || {
        let hosts = ["a", "b"].map(|name| show(host, name)["host"].clone());
        hosts.contains(&json!("host-0")) && hosts.contains(&json!("host-1"))
    });
    assert_holds_memory(host, "a");
    assert_holds_memory(host, "b");

    let plan = run(host, "host drain host-1 --dry-run").json();
    let moved = plan["stays"][0]["sandbox"].as_str().expect("it would stay");
    assert!(
        plan["warnings"].to_string().contains("MiB of memory"),
        "{plan}"
    );
    assert_eq!(show(host, moved)["placement"], "host host-0 was full");
    run(host, "host drain host-1").json();
    fleet.host(1).wait_for_condition("drain_blocked");
    assert!(
        show(host, moved)["placement"]
            .to_string()
            .contains("draining")
    );

    // An evacuation leaves no choice, so the sandbox waits in the store.
    let left = run(host, "host evacuate host-1 --deadline 170s").json();
    assert_eq!(left["remaining"], json!([]));
    host.wait_for_condition("memory_full");
    assert!(show(host, moved)["stranded"].to_string().contains("waits"));
    assert_eq!(run(host, "status").json()["memory"]["waiting"], 1);
    for asked in [host, fleet.host(1)] {
        wait_until("the list shows the wait", || {
            let listed = run(asked, "sandbox list").json();
            let mut all = listed.as_array().expect("a list").iter();
            let found = all.find(|sandbox| sandbox["name"] == moved);
            found.is_some_and(|s| s["stranded"].is_string() && s["checkpoint"].is_string())
        });
    }

    hold_memory(host, "c", 42);
    let refused = run(host, "sandbox create d small");
    assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");
    assert!(refused.stdout.contains("no room"), "{refused:?}");
    assert!(
        refused.stdout.contains(r#""reason":"no_room""#),
        "{refused:?}"
    );
    let mut waiting = host.command("sandbox create d small --wait 10m".split(' '));
    let waiting = waiting.stdout(Stdio::piped()).spawn().expect("it runs");
    wait_until("the creation counts as waiting too", || {
        let hosts = run(host, "host list").json();
        let count = |n: usize| hosts[n]["memory"]["waiting"].as_u64().unwrap_or(0);
        count(0) + count(1) == 2 && run(host, "status").json()["memory"]["waiting"] == 2
    });
    run(host, "host drain host-1 --undo").json();
    assert_eq!(CommandOutput::wait_for(waiting).json()["host"], "host-1");
    for name in names {
        assert_holds_memory(host, name);
    }
    assert_eq!(run(host, "status").json()["memory"]["waiting"], 0);
}

#[test]
fn eviction_lets_a_model_finish_its_response() {
    let fleet = Fleet::with_options(2, |_| limit_memory());
    let host = fleet.host(0);
    let gate = Arc::new(Mutex::new(()));
    let models_gate = gate.clone();
    let think = move || drop(models_gate.lock());
    let model = ScriptedModel::start(Behavior {
        before_thinking: Some(Arc::new(think)),
        ..Behavior::new(Script::parse("true"), Duration::ZERO..=Duration::ZERO)
    });
    let thinking = gate.lock().unwrap();
    (0..2).for_each(|i| model.listen_beside(fleet.host(i).daemon_pid(), model.port));
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mounted = dir.path().display();
    run(
        host,
        &format!("sandbox create bound small --mount {mounted}:/mnt"),
    )
    .json();
    hold_memory(host, "bound", 70);
    let agent = TestAgent::install("other").start(host, "agent", &model);
    wait_until("the model thinks", || model.count_requests(0) > 0);
    hold_memory(host, "agent", 60);
    host.wait_for_condition("memory_full");
    drop(thinking);
    CommandOutput::wait_for(agent).json();
    wait_until("it has moved", || show(host, "agent")["host"] == "host-1");
    assert_eq!(model.count_requests(0), 1);
    let cut = run(host, "events --kind sandbox.interrupted").json();
    assert_eq!(cut["events"], json!([]));
}

#[test]
fn full_host_that_is_alone_puts_an_idle_sandbox_to_sleep() {
    let host = TestHost::with_options(limit_memory());
    host.create("idle");
    run(&host, "sandbox create awake small --sleep-after 0s").json();
    hold_memory(&host, "idle", 70);
    hold_memory(&host, "awake", 70);
    wait_until("it sleeps", || {
        show(&host, "idle")["asleep_since_ms"].is_u64()
    });
    assert_holds_memory(&host, "awake");
    assert_holds_memory(&host, "idle");
}

#[test]
fn draining_host_passes_a_restore_and_a_rollback_on() {
    let fleet = Fleet::new(2);
    let run = |line: &str| fleet.host(0).cli(line.split(' ')).json();
    run("host drain host-0");
    run("sandbox create a --image small");
    for start in ["restore a", "rollback a --to @1"] {
        run("sandbox rm a");
        run(start);
        let status = fleet.host(1).cli(["status"]).json();
        assert_eq!(status["sandboxes_running"], 1, "{start}");
    }
}

#[test]
fn memory_of_other_software_is_not_free_for_sandboxes() {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let machine_kib: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    let host = TestHost::with_options([format!("--total-memory={machine_kib}KiB").into()]);
    let held = std::hint::black_box(vec![1u8; 64 << 20]);
    let memory = &run(&host, "status").json()["memory"];
    assert_eq!(memory["used_bytes"], 0, "{memory}");
    let free = memory["free_bytes"].as_u64().unwrap();
    assert!(free + held.len() as u64 <= machine_kib << 10, "{memory}");
}
