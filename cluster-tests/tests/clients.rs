//! Clients in other languages, and the commands for files and ports.

mod samples;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tidepool_cluster_tests::clients::{
    ChildGuard, issue_loopback_certificate, pass_on_shared_cluster, run_lean_client,
    run_timed_client,
};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, SharedHost, TestHost, run_command, wait_until};

/// Reads each connection to its end, then sends the bytes back with the count of connections.
const SERVER: &str = r#"python3 -c '
import itertools, os, socket
server = socket.create_server(("127.0.0.1", 8080))
for n in itertools.count(1) if os.fork() == 0 else []:
    with server.accept()[0] as peer:
        peer.sendall(b"%s %d" % (peer.makefile("rb").read(), n))'"#;

fn run_suite(script: &str, arguments: &[&str]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(script);
    run_command(&script, &[&["--prepare"], arguments].concat());
    pass_on_shared_cluster(Command::new(script).args(arguments));
}

/// Runs the tests of E2B's SDK for Python whose names match pytest's expression.
fn run_e2b_tests(expression: &str) {
    run_suite("cluster-tests/e2b/test", &["python", "-k", expression]);
}

#[test]
fn e2b_python_sdk_runs_unchanged() {
    run_e2b_tests("test_sdk.py and not killed]");
}

#[test]
fn e2b_python_sdk_runs_unchanged_while_sandboxes_and_hosts_die() {
    run_e2b_tests("test_sdk.py and killed]");
}

#[test]
fn e2b_python_sdk_has_templates_volumes_and_the_protocol_of_envd() {
    run_e2b_tests("not test_sdk.py");
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn e2b_javascript_sdk_runs_unchanged_while_sandboxes_and_hosts_die() {
    run_suite("cluster-tests/e2b/test", &["javascript"]);
}

#[test]
#[ignore = "installs three frameworks: ops/test --long"]
fn training_frameworks_keep_their_rollouts_while_sandboxes_and_hosts_die() {
    run_suite("cluster-tests/training/test", &[]);
}

#[test]
fn openssh_rsync_and_mcp_clients_work_while_hosts_die() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/access/test");
    run_command(script, &["--prepare"]);
    // A shortened log of the tests keeps the text of a panic, but not the output before it.
    let output = tempfile::NamedTempFile::new().unwrap();
    let mut suite = Command::new(script);
    let status = run_lean_client(suite.arg("--tb=short").stdout(output.reopen().unwrap()));
    let output = std::fs::read_to_string(output).unwrap_or_default();
    let causes = Vec::from_iter(output.lines().filter(|line| line.starts_with(['E', 'F'])));
    assert!(status.success(), "{causes:?}\n{output}");
}

#[test]
fn filtered_sandboxes_keep_to_rules_hide_secrets_and_write_once() {
    let mut suite = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/egress/test"));
    suite.arg(tidepool_cluster_tests::program("tidepool-host").with_file_name(""));
    assert!(suite.status().unwrap().success());
}

#[test]
fn teams_stay_apart_on_a_cluster_whose_sandboxes_sleep_and_whose_hosts_restart() {
    let mut suite = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/teams/test"));
    suite.arg(tidepool_cluster_tests::program("tidepool-host").with_file_name(""));
    assert!(suite.status().unwrap().success());
}

#[test]
fn e2b_gateway_speaks_https_and_takes_a_renewed_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let issue = || issue_loopback_certificate(&file("cert"), &file("key"));
    issue();
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let (addr, key) = (free.unwrap().to_string(), "0123456789abcdef");
    let mut host = TestHost::prepare();
    host.add_option("--e2b", &addr);
    host.add_option("--e2b-key", key);
    host.add_option("--e2b-tls-cert", file("cert"));
    host.add_option("--e2b-tls-key", file("key"));
    host.start();
    wait_until("the gateway listens", || TcpStream::connect(&addr).is_ok());
    // A client that never begins its handshake holds up no other.
    let _silent = TcpStream::connect(&addr).unwrap();
    let list = || {
        let script = "import http.client, ssl, sys; _, cert, key, addr = sys.argv; \
                      tls = ssl.create_default_context(cafile=cert); \
                      gateway = http.client.HTTPSConnection(addr, context=tls); \
                      gateway.request('GET', '/sandboxes', headers={'X-API-Key': key}); \
                      print(gateway.getresponse().read().decode(), end='')";
        run_command("python3", &["-c", script, &file("cert"), key, &addr])
    };
    assert_eq!(list(), "[]");
    issue();
    assert_eq!(list(), "[]");

    host.stop();
    std::fs::write(file("key"), "no key").unwrap();
    let refusal = host.start_refused();
    assert!(refusal.contains(&file("key")), "{refusal}");
}

/// Runs files of `ops/python/tests`. Pytest imports no others, since a harness takes seconds.
fn run_python_tests(patterns: &[&str]) {
    let files = patterns.iter().map(|name| format!("test_{name}.py"));
    let option = format!("python_files={}", Vec::from_iter(files).join(" "));
    run_suite("ops/python/test", &["-o", &option]);
}

const OF_BUILDS: &[&str] = &["build*", "compose_*", "groups"];
const OF_ADAPTERS: &[&str] = &["*agent*", "compose", "harbor", "inspect*"];
const OF_FAILOVERS: &[&str] = &["failover"];
const OF_MEANS: &[&str] = &["means_under_faults"];

#[test]
fn python_client_builds_images_and_runs_groups() {
    run_python_tests(OF_BUILDS);
}

#[test]
fn python_client_has_adapters_that_pass_the_suites_of_their_harnesses() {
    run_python_tests(OF_ADAPTERS);
}

#[test]
fn python_client_outlasts_its_hosts() {
    run_python_tests(OF_FAILOVERS);
}

#[test]
fn python_harnesses_keep_their_means_under_faults() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/python/test");
    run_command(script, &["--prepare"]);
    let file = format!("tests/test_{}.py", OF_MEANS[0]);
    assert!(run_timed_client(Command::new(script).arg(file)).success());
}

#[test]
fn python_client_passes_all_other_tests() {
    let others = [OF_BUILDS, OF_ADAPTERS, OF_FAILOVERS, OF_MEANS].concat();
    let ignore = |name| format!("--ignore-glob=tests/test_{name}.py");
    let options = Vec::from_iter(others.into_iter().map(ignore));
    run_suite(
        "ops/python/test",
        &Vec::from_iter(options.iter().map(String::as_str)),
    );
}

#[test]
fn port_and_files_reach_a_sandbox_after_its_failover() {
    let mut fleet = Fleet::new(3);
    fleet.host(2).create("a");
    fleet.host(2).exec("a", SERVER);
    let mut port = fleet
        .host(0)
        .command(["port", "a", "8080", "--listen", "127.0.0.1:0"]);
    let mut port = ChildGuard(port.stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(port.0.stdout.take().unwrap()).lines().next();
    let listening: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
    let ask = || {
        let mut server = TcpStream::connect(listening["listen"].as_str().unwrap()).unwrap();
        server.write_all(b"call").unwrap();
        server.shutdown(Shutdown::Write).unwrap();
        std::io::read_to_string(server).unwrap()
    };
    assert_eq!(ask(), "call 1");
    fleet
        .host(0)
        .cli(["cp", "/etc/os-release", "a:/copy"])
        .json();
    fleet.kill_machine(2);
    assert_eq!(ask(), "call 2");
    let copy = fleet.host(1).cli(["cp", "a:/copy", "-"]).stdout;
    assert_eq!(copy, std::fs::read_to_string("/etc/os-release").unwrap());
}

#[test]
fn copied_tree_comes_back_equal_after_a_restore() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    let local = |name: &str| dir.path().join(name).display().to_string();
    let make = "mkdir -p $0/a/empty; cd $0; head -c 5M /dev/urandom >'a/é x'; ln -s /absent link; \
                echo 'echo ran' >run; chmod 755 run";
    run_command("sh", &["-c", make, &local("tree")]);
    host.create("a");
    host.cli(["cp", &local("tree"), "a:/tmp", "--user", "nobody"])
        .json();
    host.cli(["cp", &local("tree/run"), "a:/new/"]).json();
    host.kill_and_restore("a");

    assert_eq!(
        stdout_of(&host.exec("a", "/new/run; /tmp/tree/run")),
        "ran\nran\n"
    );
    let listed = host.cli(["ls", "a:/tmp/tree", "--depth", "2"]).json();
    assert_eq!(listed[2]["path"], "/tmp/tree/a/é x", "{listed}");
    assert_eq!(listed[2]["owner"], "nobody");
    host.cli(["cp", "a:/tmp/tree", &local("back")]).json();
    run_command(
        "diff",
        &["-r", "--no-dereference", &local("tree"), &local("back")],
    );
}

#[test]
fn traps_in_a_sandbox_do_not_reach_the_host() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    let local = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(local("secret"), "host").unwrap();
    host.create("a");
    let traps = "mkfifo /fifo; mkdir /d; install -m 6777 /bin/sh /d; cp -a /link /fifo /d";
    host.exec(
        "a",
        &format!("ln -s /../..{} /link; {traps}", local("secret")),
    );
    // Exit codes: 10 is not found, 2 is invalid, 1 is denied or failed.
    for (path, code) in [
        ("a:/link", 10),
        ("a:/fifo", 2),
        ("a:/dev/zero", 2),
        ("a:/proc/1/mem", 1),
    ] {
        for copy in [["cp", path, "-"], ["cp", "/bin/sh", path]] {
            let output = host.cli(copy);
            assert_eq!(output.code, code, "{copy:?}: {output:?}");
        }
    }
    assert_eq!(std::fs::read(local("secret")).unwrap(), b"host");
    assert_eq!(
        host.cli(["cp", "a:/etc/shadow", "-", "-u", "nobody"]).code,
        1
    );
    host.cli(["cp", "a:/d", &local("")]).json();
    assert_eq!(host.cli(["cp", "a:/d/sh", &local("d/link")]).code, 2);
    let mode = std::fs::metadata(local("d/sh"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o7777, 0o755);
}

#[test]
fn interrupted_transfers_leave_no_process_and_no_turn() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    host.exec("a", "truncate -s 100M /large");
    let wait_for_processes =
        |n| wait_until("the tools start or end", || host.processes(&id).len() == n);
    let send = |method: &str, query: &str, rest: &str| {
        let mut stream = UnixStream::connect(host.socket()).unwrap();
        let head = format!("{method} /v1/sandboxes/a/files/content?{query} HTTP/1.1");
        write!(stream, "{head}\r\nConnection: close\r\n{rest}").unwrap();
        stream
    };
    let put = |len: usize, body: &str| {
        send(
            "PUT",
            "path=/f&key=k",
            &format!("Content-Length: {len}\r\n\r\n{body}"),
        )
    };

    let stalled = (put(1 << 30, "start"), send("GET", "path=/large", "\r\n"));
    // Init, and one file job for each transfer.
    wait_for_processes(3);
    // This checkpoint holds both file jobs.
    host.exec("a", "true");
    drop(stalled);
    wait_for_processes(1);
    host.kill_and_restore("a");
    wait_for_processes(1);

    // The interrupted upload left key `k` unused. "whole" uses it, so "again" is refused.
    for (body, status) in [("whole", 200), ("whole", 200), ("again", 409)] {
        let mut answer = String::new();
        put(body.len(), body).read_to_string(&mut answer).unwrap();
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
    }
    assert_eq!(host.cli(["cp", "a:/f", "-"]).stdout, "whole");
}
