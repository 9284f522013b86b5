//! Gaps that mask a sandbox, and gaps in which it has lost nothing.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{
    CommandOutput, Fleet, TestHost, run_command, send_signal, wait_until,
};
use tidepool_proto::api::ExecRequest;

use super::{list_kinds, mask_delays, read_mask, run};
use crate::incidents::list_incidents;

/// The length of each fault. A loaded machine does not lose as much by itself.
const GAP: Duration = Duration::from_secs(12);
/// A pause of the store that no lease ends in.
const PAUSE: Duration = Duration::from_millis(1500);
const LIMIT: &str = "--mask-lost-time=10s";
const LIMIT_MS: u64 = 10_000;
const COUNTS_WAITS: &str = "Tidepool-Counts-Waits: true\r\n";

fn send_exec(host: &TestHost, sandbox: &str, headers: &str, script: &str) -> UnixStream {
    let body = serde_json::json!({"argv": ["sh", "-c", script]}).to_string();
    send_post(host, &format!("{sandbox}/exec"), headers, &body)
}

/// Sends a request, and reads no response. Each of the further `headers` ends its line.
fn send_post(host: &TestHost, path: &str, headers: &str, body: &str) -> UnixStream {
    let request = format!(
        "POST /v1/sandboxes/{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{headers}\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn outlast(span: Duration, since: Instant) {
    wait_until("the span is over", || since.elapsed() > span);
}

fn read_lost_ms(host: &TestHost, sandbox: &str) -> u64 {
    run(host, &format!("sandbox show {sandbox}"))["lost_ms"]
        .as_u64()
        .unwrap()
}

#[test]
fn failover_that_waits_for_room_masks_only_sandboxes_with_work_or_a_client() {
    let mut fleet = Fleet::with_options(3, |_| vec![LIMIT.into()]);
    let accept = "python3 -c 'import socket; socket.create_server((\"\", 80)).accept()'";
    let host = fleet.host(0);
    for (name, script) in [
        ("works", "while sleep 3; do :; done"),
        ("computes", "nice -n 19 sh -c 'while :; do :; done'"),
        ("sleeps", "sleep 9999"),
        ("serves", accept),
        ("awaited", "true"),
        ("abandoned", "true"),
        ("read", "true"),
    ] {
        run(
            host,
            &format!("sandbox create {name} small --host host-2 --cpus 0.3"),
        );
        host.exec(name, &format!("{script} >/dev/null 2>&1 &"));
    }
    // A thread that is about to run counts as work.
    wait_until("the server listens", || {
        stdout_of(&host.exec("serves", "cat /proc/net/tcp")).contains(":0050 ")
    });
    host.exec(
        "sleeps",
        "until grep -qs '(sleep) S' /proc/*/stat; do :; done",
    );
    for name in ["host-0", "host-1"] {
        run(host, &format!("host drain {name}"));
    }
    fleet.kill_machine(2);
    let host = fleet.host(0);
    let spawn = |line: &str| {
        let mut command = host.command(line.split(' '));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let (awaited, mut abandoned) = (
        spawn("exec awaited -- true"),
        spawn("exec abandoned -- true"),
    );
    let read = std::thread::scope(|scope| {
        let api = host.api();
        let read = scope.spawn(move || api.ask(calls::list_jobs("read")));
        outlast(GAP, Instant::now());
        abandoned.kill().unwrap();
        abandoned.wait().unwrap();
        run(host, "host drain host-1 --undo");
        read.join().unwrap()
    });
    read.unwrap();
    let awaited = CommandOutput::wait_for(awaited).json();
    assert!(
        list_incidents(&awaited["turn"]).contains(&"time_lost!".into()),
        "{awaited}"
    );
    let show = |name: &str| run(host, &format!("sandbox show {name}"));
    for name in ["works", "computes", "abandoned", "read"] {
        wait_until(name, || !list_kinds(&show(name)).is_empty());
        assert_eq!(read_mask(host, name), ["time_lost"], "{}", show(name));
    }
    for name in ["sleeps", "serves"] {
        wait_until(name, || {
            show(name)["lost_ms"].is_u64() && show(name)["host"] == "host-1"
        });
        assert_eq!(read_mask(host, name), [""; 0], "{name}");
    }

    let lost_ms = read_lost_ms(host, "works");
    assert!(lost_ms >= GAP.as_millis() as u64, "{lost_ms}");
    run(host, "fork works fork");
    assert_eq!(read_mask(host, "fork"), ["time_lost"]);
    run(host, "restore works --force");
    assert_eq!(read_mask(host, "works"), ["time_lost"]);
    assert!(read_lost_ms(host, "works") >= lost_ms);
    run(host, "rollback works --to @1");
    assert_eq!(read_mask(host, "works"), [""; 0]);
    assert!(read_lost_ms(host, "works") < lost_ms);
}

#[test]
fn long_restart_of_a_daemon_masks_the_sandbox_whose_client_has_waited() {
    let mut host = TestHost::with_options([LIMIT.into()]);
    let id = id_of(&host.create("awaited"));
    host.create("alone");
    host.exec("alone", "while sleep 1; do :; done >/dev/null 2>&1 &");
    let script = "touch /began; until [ -e /go ]; do sleep .1; done";
    let argv = ["exec", "awaited", "--key=k", "--", "sh", "-c", script];
    let client = host.command(argv).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it runs", || host.upper_dir(&id).join("began").exists());
    host.kill();
    CommandOutput::wait_for(client);
    host.touch_inside(&id, "go");
    outlast(GAP, Instant::now());
    host.start();
    assert_eq!(
        list_incidents(&host.cli(argv).json()["turn"]),
        ["time_lost!"]
    );
    assert_eq!(read_mask(&host, "alone"), [""; 0]);
}

#[test]
fn second_failover_of_the_same_work_counts_the_first_one_too() {
    let mut fleet = Fleet::with_options(3, |_| {
        vec![LIMIT.into(), "--checkpoint-idle-after=0s".into()]
    });
    run(fleet.host(0), "sandbox create a small --host host-2");
    (fleet.host(0)).exec("a", "while sleep 1; do :; done >/dev/null 2>&1 &");
    let (since, mut holder) = (Instant::now(), 2);
    for is_second in [false, true] {
        outlast(GAP, since);
        fleet.kill_machine(holder);
        let (asked, lost) = (fleet.host((holder + 1) % 3), holder);
        wait_until("it runs elsewhere", || {
            let shown = run(asked, "sandbox show a");
            let number = shown["host"].as_str().and_then(|own| own[5..].parse().ok());
            holder = number.unwrap_or(lost);
            holder != lost && shown["mask"].is_array()
        });
        if is_second {
            assert!(read_lost_ms(asked, "a") >= GAP.as_millis() as u64);
            assert_eq!(read_mask(asked, "a"), ["time_lost"]);
        }
        fleet.host_mut(lost).start();
        fleet.wait_for_replicas(3);
    }
}

#[test]
fn second_failover_without_a_turn_between_masks_the_sandbox_whose_client_waits() {
    let mut fleet = Fleet::with_options(3, |_| vec![LIMIT.into()]);
    let host = fleet.host(0);
    for name in ["saved", "clean", "renewed", "idle"] {
        run(host, &format!("sandbox create {name} small --host host-2"));
    }
    host.exec("clean", "true");
    run(host, "host drain host-0");
    fleet.kill_machine(2);
    let wait_for_arrival = |host: &TestHost, name: &str, holder: &str| {
        wait_until("it runs elsewhere", || {
            let shown = run(host, &format!("sandbox show {name}"));
            shown["host"] == holder && shown["mask"].is_array()
        });
    };
    for name in ["saved", "clean", "renewed", "idle"] {
        wait_for_arrival(fleet.host(0), name, "host-1");
    }
    // This turn takes no checkpoint, and still tells of the first failover.
    fleet.host(0).exec("renewed", "true");
    run(fleet.host(0), "fork idle fork");
    let since = Instant::now();
    fleet.host_mut(2).start();
    fleet.wait_for_replicas(3);
    outlast(GAP, since);
    for name in ["saved", "clean", "renewed", "idle", "fork"] {
        wait_for_arrival(fleet.host(0), name, "host-1");
    }
    let killed = Instant::now();
    fleet.kill_machine(1);
    let host = fleet.host(0);
    let names = ["saved", "clean", "renewed", "fork"];
    let clients = names.map(|name| {
        let mut command = host.command(["exec", name, "--", "true"]);
        command.stdout(Stdio::piped()).spawn().unwrap()
    });
    let masks = clients.map(|client| {
        let result = CommandOutput::wait_for(client).json();
        list_incidents(&result["turn"]).contains(&"time_lost!".into())
    });
    assert_eq!(masks[..2], [true, true]);
    // On a loaded machine, the second failover alone can exceed the limit, and then rightly masks.
    // A count from the first failover would include the whole gap.
    let most_ms = (killed.elapsed() + GAP / 2).as_millis() as u64;
    for (name, is_masked) in names.into_iter().zip(masks).skip(2) {
        let lost_ms = read_lost_ms(host, name);
        assert!(lost_ms < most_ms, "{name}: {lost_ms} of {most_ms}");
        assert!(!is_masked || lost_ms >= LIMIT_MS, "{name}: {lost_ms}");
    }
    wait_for_arrival(host, "idle", "host-2");
    assert_eq!(read_mask(host, "idle"), [""; 0]);
}

#[test]
fn hang_of_a_daemon_masks_the_request_that_has_waited_through_it() {
    let host = TestHost::with_options([LIMIT.into()]);
    host.create("awaited");
    host.create("alone");
    host.create("counted");
    let signal = |name: &str| run_command("kill", &[name, &host.daemon_pid().to_string()]);
    signal("-STOP");
    let awaited = send_exec(&host, "awaited", "", "true");
    let counted = send_exec(&host, "counted", COUNTS_WAITS, "true");
    outlast(GAP, Instant::now());
    signal("-CONT");
    let response = std::io::read_to_string(awaited).unwrap();
    assert!(response.contains("time_lost"), "{response}");
    let response = std::io::read_to_string(counted).unwrap();
    assert!(response.contains("host_unavailable"), "{response}");
    // A command right after the hang would count as one that has waited.
    for name in ["alone", "counted"] {
        let shown = run(&host, &format!("sandbox show {name}"));
        assert_eq!(list_kinds(&shown), [""; 0]);
    }
}

#[test]
fn wait_of_a_client_masks_by_the_option_of_the_host_and_counts_either_way() {
    let report_wait = |host: &TestHost| {
        host.create("a");
        let request = ExecRequest {
            argv: vec!["true".into()],
            ..ExecRequest::default()
        };
        let call = calls::run_exec("a", &request);
        drop(
            host.api()
                .ask_with("tidepool-waited", "6000", call)
                .unwrap(),
        );
        assert!(read_lost_ms(host, "a") >= 6000);
        read_mask(host, "a")
    };
    assert_eq!(
        report_wait(&TestHost::with_options(mask_delays())),
        ["time_lost"]
    );
    assert_eq!(
        report_wait(&TestHost::with_options(["--mask-lost-time=1h".into()])),
        [""; 0]
    );
}

/// Returns a fleet whose second host has the sandbox `a`, and no store node.
fn start_apart_from_store() -> Fleet {
    let mut fleet = Fleet::new(1);
    fleet.add_host_without_store();
    run(fleet.host(0), "sandbox create a small --host host-1");
    fleet
}

/// Returns when all threads of a daemon have stopped. Until then, the daemon may answer a request.
fn stop_daemon(host: &TestHost) {
    send_signal("-STOP", host.daemon_pid());
    wait_until("the daemon has stopped", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", host.daemon_pid())).unwrap();
        (threads.flatten())
            .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
            .all(|status| status.contains("State:\tT"))
    });
}

#[test]
fn wait_for_the_store_counts_during_a_checkpoint_a_merge_and_a_transaction() {
    let fleet = start_apart_from_store();
    let (store, host) = (fleet.host(0), fleet.host(1));
    run(host, "fork a b");
    host.exec("b", "touch /merged");
    let id = id_of(&run(host, "sandbox show a"));
    for (route, body) in [
        ("checkpoints", ""),
        ("merge", r#"{"from": "b", "apply": true}"#),
        ("transaction", "{}"),
        ("transaction/commit", ""),
    ] {
        // This also pays the debt back, and lets the host renew its lease.
        outlast(PAUSE, Instant::now());
        let before = read_lost_ms(host, "a");
        stop_daemon(store);
        let stream = send_post(host, &format!("{id}/{route}"), "", body);
        outlast(PAUSE, Instant::now());
        send_signal("-CONT", store.daemon_pid());
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.contains(r#"{"type":"done""#), "{response}");
        let lost_ms = read_lost_ms(host, "a") - before;
        assert!(
            lost_ms >= PAUSE.as_millis() as u64 / 4,
            "{route}: {lost_ms}"
        );
    }
}

#[test]
fn wait_for_the_store_counts_before_a_request_reaches_its_sandbox_also_if_its_client_leaves() {
    let fleet = start_apart_from_store();
    let (store, host) = (fleet.host(0), fleet.host(1));
    let id = id_of(&run(host, "sandbox show a"));
    for (key, leaves) in [("stays", false), ("leaves", true)] {
        let before = read_lost_ms(host, "a");
        stop_daemon(store);
        // The host asks the store for the key before all else.
        let header = format!("Idempotency-Key: {key}\r\n");
        let stream = send_post(host, &format!("{id}/checkpoints"), &header, "");
        outlast(PAUSE, Instant::now());
        let stream = (!leaves).then_some(stream);
        send_signal("-CONT", store.daemon_pid());
        stream.map(std::io::read_to_string).transpose().unwrap();
        wait_until(key, || {
            read_lost_ms(host, "a") >= before + PAUSE.as_millis() as u64 / 2
        });
    }
}

#[test]
fn wait_at_an_entry_host_without_a_lease_masks_before_the_command_ends() {
    let fleet = Fleet::with_options(3, |_| vec![LIMIT.into()]);
    let host = fleet.host(2);
    let id = id_of(&run(host, "sandbox create a small --host host-2"));
    let argv = ["exec", "a", "--", "sh", "-c", "touch /began; sleep 9999"];
    let mut client = host.command(argv).stdout(Stdio::null()).spawn().unwrap();
    wait_until("it runs", || host.upper_dir(&id).join("began").exists());
    fleet.separate(2, 0);
    fleet.separate(2, 1);
    outlast(GAP, Instant::now());
    fleet.heal();
    wait_until("it is masked", || {
        let shown = fleet.host(0).cli(["sandbox", "show", "a"]);
        shown.code == 0 && list_kinds(&shown.json()).contains(&"time_lost".into())
    });
    client.kill().unwrap();
    client.wait().unwrap();
}

#[test]
fn silent_entry_host_counts_no_wait_that_the_client_has_counted_before_it_left() {
    for is_hung in [true, false] {
        let fleet = Fleet::with_options(3, |_| vec![LIMIT.into()]);
        let (holder, entry) = (fleet.host(0), fleet.host(2));
        let clients = [("counted", COUNTS_WAITS), ("uncounted", "")].map(|(name, headers)| {
            let line = format!("sandbox create {name} small --host host-0");
            let began = holder.upper_dir(&id_of(&run(holder, &line))).join("began");
            let client = send_exec(entry, name, headers, "touch /began; sleep 9999");
            wait_until("it runs", || began.exists());
            client
        });
        let signal = |name: &str| run_command("kill", &[name, &entry.daemon_pid().to_string()]);
        if is_hung {
            signal("-STOP");
        } else {
            fleet.separate(2, 0);
            fleet.separate(2, 1);
        }
        // The time for which the command has run pays for a part of a hang.
        outlast(2 * GAP, Instant::now());
        drop(clients);
        signal("-CONT");
        fleet.heal();
        let list_mask = |name| list_kinds(&run(holder, &format!("sandbox show {name}")));
        wait_until("it is masked", || list_mask("uncounted") == ["time_lost"]);
        // A description at the entry host waits for the reports of that host.
        wait_until("the entry host answers", || {
            entry.cli(["sandbox", "show", "counted"]).code == 0
        });
        assert_eq!(list_mask("counted"), [""; 0], "hung: {is_hung}");
    }
}
