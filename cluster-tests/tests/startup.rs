//! The start of a host as a service: from a configuration file, with host names, before its peers,
//! and as a lone host that founds or joins a cluster.

mod founding;
mod large_fleet;

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::NamedTempFile;
use tidepool_cluster_tests::output::{EXIT_FAILED, stdout_of};
use tidepool_cluster_tests::{
    CommandOutput, Fleet, StoreProcess, TestHost, issue_certificate, program, wait_until,
};

/// Stops a host and gives it a configuration file with this text.
fn configure(host: &mut TestHost, text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    host.stop();
    host.add_option("--config", file.path());
    file
}

fn describe_separate_store(data: &Path, addr: &str) -> String {
    let identity = issue_certificate(data, "host", &data.with_extension("identity"));
    format!("store = [{addr:?}]\nstore-identity = {identity:?}")
}

fn wait_for_log(host: &TestHost, text: &str) {
    wait_until(text, || host.log().contains(text));
}

fn wait_for_status(host: &TestHost) -> Value {
    wait_until("the host answers", || host.cli(["status"]).code == 0);
    host.cli(["status"]).json()
}

#[test]
fn unused_host_waits_for_its_separate_store_and_finds_it_by_name() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let data = dir.path().join("data");
    let store = StoreProcess::start(&data, "localhost:0");
    let addr = store.addr.replace("127.0.0.1", "localhost");
    store.kill();
    // Declared before the host and so dropped later: the host needs both to clean up.
    let (_store, _file);
    let mut host = TestHost::empty();
    _file = configure(&mut host, &describe_separate_store(&data, &addr));

    host.spawn();
    wait_for_log(&host, &format!("waiting for the store at {addr}"));
    // A first request has run out of time.
    wait_for_log(&host, &format!("cannot reach the store at {addr} yet"));
    _store = StoreProcess::start(&data, &addr);
    assert_eq!(wait_for_status(&host)["store"]["endpoint"], addr.as_str());
    assert!(!host.log().contains('\x1b'));

    let operator = issue_certificate(&data, "operator", &dir.path().join("operator"));
    let mut list = Command::new(program("tidepool"));
    list.args(["node", "list", "--json", "--store", &addr, "--identity"]);
    let nodes = CommandOutput::from(list.arg(operator).output().unwrap()).json();
    assert_eq!(nodes[0]["reachable"], true, "{nodes}");
}

#[test]
fn spot_host_without_its_token_is_refused_before_it_makes_any_state() {
    let mut host = TestHost::prepare();
    for (options, cause) in [
        ("--spot none", "host invite --spot"),
        ("--spot none --join tph1.AA", "has no store node"),
        (
            "--spot none --join tps1.AAAAAAAAAAAAAAAA",
            "cut off or mistyped",
        ),
        ("--listen 127.0.0.1:0 --join tps1.AA", "set --spot"),
    ] {
        host.clear_options();
        for pair in Vec::from_iter(options.split(' ')).chunks(2) {
            host.add_option(pair[0], pair[1]);
        }
        let refusal = host.start_refused();
        assert!(refusal.contains(cause), "{options}: {refusal}");
        assert!(!host.state().exists());
    }
    host.stop_for_good();
}

#[test]
fn member_that_starts_before_its_peers_waits_for_them() {
    let mut fleet = Fleet::new(3);
    for i in 0..3 {
        fleet.kill_machine(i);
    }
    fleet.host_mut(1).spawn();
    let majority = "a majority of the store's nodes";
    wait_for_log(fleet.host(1), &format!("waiting for {majority}"));
    wait_for_log(fleet.host(1), &format!("cannot reach {majority} yet"));
    fleet.host_mut(2).spawn();
    wait_for_status(fleet.host(1));
    let images = fleet.host(1).cli(["image", "list"]).json();
    assert_eq!(images[0]["name"], "small");
}

#[test]
fn unused_host_joins_a_cluster_and_ignores_the_token_afterwards() {
    let _file;
    let mut fleet = Fleet::new(1);
    fleet.add_lone_host();
    let text = format!("listen = {:?}\njoin = {:?}", fleet.addr(1), fleet.invite());
    _file = configure(fleet.host_mut(1), &text);
    let read_key = |host: &TestHost| std::fs::read(host.state().join("domain.key")).unwrap();
    assert_ne!(read_key(fleet.host(1)), read_key(fleet.host(0)));
    for _ in 0..2 {
        fleet.host_mut(1).stop();
        fleet.host_mut(1).start();
        assert_eq!(read_key(fleet.host(1)), read_key(fleet.host(0)));
        fleet.wait_for_replicas(2);
        let hosts = fleet.host(0).cli(["host", "list"]).json();
        assert_eq!(hosts.as_array().unwrap().len(), 2, "{hosts}");
    }
    fleet.host(1).create("a");
    assert_eq!(stdout_of(&fleet.host(0).exec("a", "echo hi")), "hi\n");
}

#[test]
fn host_with_a_sandbox_refuses_another_cluster_and_founds_its_own() {
    let file;
    let mut host = TestHost::new();
    host.create("a");
    host.exec("a", "echo kept > /root/f; sleep 1000 >/dev/null 2>&1 &");

    let mut other = TestHost::empty();
    other.stop();
    other.add_option("--listen", "localhost:0");
    other.start();
    let token = &other.cli(["host", "invite"]).json()["token"];
    file = configure(
        &mut host,
        &format!("listen = 'localhost:0'\njoin = {token}"),
    );
    let log = host.start_refused();
    assert!(log.contains("the token is of another cluster"), "{log}");

    std::fs::write(&file, "listen = 'localhost:0'").unwrap();
    host.start();
    let hosts = host.cli(["host", "list"]).json();
    let addr = hosts[0]["addr"].as_str().unwrap();
    let user = host.state().join("user");
    issue_certificate(&host.state().join("store"), "user", &user);
    let mut exec = Command::new(program("tidepool"));
    exec.env("TIDEPOOL_IDENTITY", user);
    exec.args(["--hosts", &addr.replace("127.0.0.1", "localhost")]);
    exec.args([
        "exec",
        "a",
        "--",
        "sh",
        "-c",
        "pgrep -cx sleep; cat /root/f",
    ]);
    let output = CommandOutput::from(exec.output().unwrap());
    assert_eq!(output.stdout, "1\nkept\n", "{output:?}");
    assert_eq!(hosts[0]["sandboxes"], 1, "{hosts}");
    assert!(host.log().contains("adopted"));
}

#[test]
fn bad_value_in_the_file_stops_the_start_and_is_named() {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, "sandbox-memory = 'much'").unwrap();
    let mut daemon = Command::new(program("tidepool-host"));
    daemon.arg("--config").arg(file.path());
    let output = CommandOutput::from(daemon.output().unwrap());
    let expected = format!("{}: key `sandbox-memory`", file.path().display());
    assert_eq!(output.code, 2, "{output:?}");
    assert!(output.stderr.contains(&expected), "{output:?}");
}

#[test]
fn empty_list_of_rights_grants_nothing_and_an_empty_filter_warns() {
    let mut host = TestHost::new();
    let _file = configure(&mut host, "lend-path = []\nwebhook-kind = []");
    host.env.push(("TIDEPOOL_REGISTRIES".into(), String::new()));
    host.start();
    wait_for_log(&host, "key `webhook-kind` is an empty list");
    let dir = tempfile::tempdir().unwrap();
    let mount = format!("--mount={}:/mnt:ro", dir.path().display());
    host.cli(["sandbox", "create", "a", "small", &mount])
        .assert_refused(EXIT_FAILED, "does not lend");
    host.cli(["image", "pull", "127.0.0.1:1/app"])
        .assert_refused(EXIT_FAILED, "`registries` does not allow");
}
