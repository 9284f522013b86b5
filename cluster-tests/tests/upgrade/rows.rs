//! The rows of a release, which hold teams, tokens, secrets and ledgers, and a sleeping sandbox.

use std::net::TcpListener;

use serde_json::{Value, json};
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::network::{TestNetwork, ip, run_in};
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::registry::Registry;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost};

use super::listings::Listings;
use super::{FIFTH, FOURTH, LAST, SEVENTH, SIXTH, post, run_line, upgrade_daemon};

const HOST: u64 = 1;
const SERVER: u64 = 2;
/// The upgrade must not change the results of these.
const LISTINGS: [&str; 4] = [
    "token list",
    "secret list",
    "egress show payer",
    "write list payer",
];

pub(super) fn run_as_member(host: &TestHost, token: &Value, line: &str) -> CommandOutput {
    let mut command = host.command(line.split(' '));
    command.env("TIDEPOOL_TOKEN", token["token"].as_str().unwrap());
    command.output().unwrap().into()
}

/// Leaves a team at its quota, with a sleeper whose counter is at 1. Returns a valid token and a
/// revoked one.
fn write_team(host: &TestHost) -> [Value; 2] {
    run_line(host, "team create lab --image small --sandboxes 1");
    let [valid, revoked] = [(); 2].map(|()| run_line(host, "token create ci --team lab"));
    let id = revoked["id"].as_str().unwrap();
    run_line(host, &format!("token revoke {id}"));
    run_as_member(host, &valid, "sandbox create sleeper small").json();
    start_counter(host, "lab~sleeper");
    run_as_member(host, &valid, "sandbox sleep sleeper").json();
    run_as_member(host, &valid, "sandbox create awake small").json();
    [valid, revoked]
}

fn check_team(host: &TestHost, [valid, revoked]: &[Value; 2]) {
    let refused = run_as_member(host, revoked, "sandbox list");
    assert!(refused.stderr.contains("revoked"), "{refused:?}");
    let refused = run_as_member(host, valid, "sandbox create third small");
    assert!(refused.stderr.contains("quota"), "{refused:?}");
    run_as_member(host, valid, "sandbox rm awake").json();
    let shown = run_as_member(host, valid, "sandbox show sleeper").json();
    assert!(shown["asleep_since_ms"].is_u64(), "{shown}");
    assert_eq!(ask_counter(host, "lab~sleeper"), Some(2));
}

/// Sends one write, and returns its response.
fn pay(host: &TestHost, path: &str) -> String {
    let script = format!(
        "bash -c 'exec 3<>/dev/tcp/{0}/80; printf \"POST {path} HTTP/1.1\\r\\nHost: {0}\\r\\n\
         Connection: close\\r\\n\\r\\n\" >&3; cat <&3'",
        ip(SERVER)
    );
    stdout_of(&host.exec("payer", &script))
}

/// Leaves a sandbox with a secret, whose one write lies after its checkpoint.
fn write_ledger(host: &TestHost) {
    let secret = json!({"value": "a long value", "hosts": ["pay.test"]});
    post(host, "secrets/KEY", &secret);
    let options = "--writes once --private-networks --secret KEY";
    run_line(host, &format!("sandbox create payer small {options}"));
    assert!(pay(host, "/v2/").starts_with("HTTP/1.1 200"));
    run_line(host, "rollback payer --to @1");
}

#[test]
fn rows_and_sleepers_of_the_last_release_open_whole() {
    check_rows_and_sleepers(LAST, &["/v2/?time=2"]);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn rows_and_sleepers_of_the_seventh_release_open_whole() {
    check_rows_and_sleepers(SEVENTH, &["/v2/?time=2"]);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn rows_and_sleepers_of_the_sixth_release_open_whole() {
    check_rows_and_sleepers(SIXTH, &["/v2/?time=2"]);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn rows_and_sleepers_of_the_fifth_release_open_whole() {
    check_rows_and_sleepers(FIFTH, &["/v2/?time=2"]);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn rows_and_sleepers_of_the_fourth_release_open_whole() {
    // An unseen write of 0.4 holds back its whole host.
    check_rows_and_sleepers(FOURTH, &["/v2/?time=2", "/another/path"]);
}

/// The release's unseen write must hold back the writes to `held_paths`.
fn check_rows_and_sleepers(release: &str, held_paths: &[&str]) {
    let network = TestNetwork::new([HOST, SERVER]);
    let listener = run_in(&network.open(SERVER).unwrap(), || {
        TcpListener::bind((ip(SERVER), 80))
    });
    // Any server that counts its requests will do.
    let server = Registry::start_on(listener.unwrap());
    let mut host = TestHost::in_network(network.open(HOST).unwrap(), Vec::new());
    host.use_release(Some(&Release::find(release)));
    host.start();
    host.import_small();
    let tokens = write_team(&host);
    write_ledger(&host);
    let listed = Listings::record(&host, release, &LISTINGS);

    upgrade_daemon(&mut host);
    listed.check(&host);
    check_team(&host, &tokens);
    for path in held_paths {
        let response = pay(&host, path);
        assert!(response.contains("may repeat write 1"), "{response}");
    }
    let response = pay(&host, "/v2/");
    assert!(response.contains("replayed"), "{response}");
    assert_eq!(server.list_requests("/v2/").len(), 1);
}
