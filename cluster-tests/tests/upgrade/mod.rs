//! The two promises of a release: its stored data opens whole, and it works beside the next one.
//!
//! A release only writes a state, and the present programs do all checks of that state. Only the
//! programs of the last release also run beside present ones, and older programs are refused.

mod agent;
mod groups;
mod healing;
mod incidents;
mod library;
mod lifetimes;
mod listings;
mod masks;
mod microvm;
mod mixed;
mod model_servers;
mod needs;
mod old_init;
pub(crate) mod operator;
mod own_size;
mod python;
mod quotas;
mod rolling;
mod rows;
mod spot;
mod state;
mod stopped_cluster;
mod too_old;
mod uses;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::Value;
use tidepool_cluster_tests::counter::ask_counter;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{TestHost, wait_until};

use self::operator::Operator;
use self::state::WrittenState;
use crate::masks::read_mask;

/// The release without user namespaces and sealed records, with init protocol 1.
const FIRST: &str = "1415aa3";
/// The release without events, whose checkpoints lack their init.
const SECOND: &str = "b337477";
/// The release without needs, rows, sleep and microVMs.
const THIRD: &str = "38169c27";
/// The release without groups, volumes, logs and lifetimes.
const FOURTH: &str = "48473922";
/// The release without incidents, model servers and spot hosts.
const FIFTH: &str = "38eb4a7d";
/// The release without masks, owners, rules for sleepers, and sums of quotas.
const SIXTH: &str = "e81ee169";
/// The release without last uses, lost time and own sizes.
const SEVENTH: &str = "9e7b7274";
/// The newest release. Only the long run builds the others.
pub(crate) const LAST: &str = "d269220a";

/// Restarts a host with the present daemon. Its command line is the present one from then on.
fn upgrade_daemon(host: &mut TestHost) {
    host.stop();
    host.use_release(None);
    host.start();
}

/// Runs `tidepool LINE`, split at spaces, which must succeed.
fn run_line(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

/// Sends a request without the typed client, which need not suit the daemon of an old release.
/// Returns the whole response.
fn send_post(host: &TestHost, path: &str, body: &Value) -> String {
    let (body, mut response) = (body.to_string(), String::new());
    let head = format!(
        "content-type: application/json\r\ncontent-length: {}",
        body.len()
    );
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    write!(stream, "POST /v1/{path} HTTP/1.0\r\n{head}\r\n\r\n{body}").unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Like [`send_post`], for a request that must succeed.
fn post(host: &TestHost, path: &str, body: &Value) {
    let response = send_post(host, path, body);
    let is_accepted = response
        .split(' ')
        .nth(1)
        .is_some_and(|code| code.starts_with('2'));
    // A long request ends with a line that has its result or its error.
    assert!(
        is_accepted && !response.contains(r#""error":{"#),
        "{response}"
    );
}

/// Returns the turn of a replayed result as it was recorded, without the incident of the replay.
fn read_recorded_turn(replayed: &Value) -> Value {
    let mut turn = replayed["turn"].clone();
    if let Some(Value::Array(mut incidents)) = turn.as_object_mut().unwrap().remove("incidents") {
        incidents.retain(|incident| incident["kind"] != "replay");
        if !incidents.is_empty() {
            turn["incidents"] = incidents.into();
        }
    }
    turn
}

/// Deletes the init programs of other versions, which a new host would not have.
fn delete_old_inits(host: &mut TestHost) {
    host.stop();
    std::fs::remove_dir_all(host.state().join("runtime/init")).unwrap();
    host.start();
}

/// `hidden_images` is the number of init programs that the upgrade has to put into the store.
fn check_state(commit: &str, hidden_images: usize) {
    let mut host = TestHost::of_release(&Release::find(commit));
    let written = WrittenState::write(&host, commit);
    upgrade_daemon(&mut host);
    written.check(&host);
    written.check_adoption(&host);
    for name in ["running", "paused", "stopped", "fork"] {
        host.cli(["sandbox", "rm", name]).json();
    }

    // Their init is in the store: in the checkpoints, or else in a hidden image.
    delete_old_inits(&mut host);
    for (name, next) in [("stopped", 3), ("fork", 4)] {
        host.cli(["restore", name]).json();
        assert_eq!(ask_counter(&host, name), Some(next), "{name}");
        host.cli(["sandbox", "rm", name]).json();
    }

    // New checkpoints carry it, also those of an adopted sandbox.
    let removed = Operator::connect(&host).remove_hidden_images();
    assert_eq!(removed, hidden_images);
    for (name, next) in [("running", 3), ("stopped", 4)] {
        delete_old_inits(&mut host);
        host.cli(["restore", name]).json();
        assert_eq!(ask_counter(&host, name), Some(next), "{name}");
        host.cli(["sandbox", "rm", name]).json();
    }
}

#[test]
fn state_of_the_last_release_opens_whole() {
    check_state(LAST, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_seventh_release_opens_whole() {
    check_state(SEVENTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_sixth_release_opens_whole() {
    check_state(SIXTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_fifth_release_opens_whole() {
    check_state(FIFTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_fourth_release_opens_whole() {
    check_state(FOURTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_third_release_opens_whole() {
    check_state(THIRD, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_second_release_opens_whole() {
    check_state(SECOND, 1);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn git_loses_the_setting_of_a_release_and_keeps_that_of_a_user() {
    let mut host = TestHost::of_release(&Release::find(THIRD));
    let names = ["running", "stopped"];
    for name in names {
        host.create(name);
        host.exec(
            name,
            r"printf '[core]\n\tcheckStat = minimal\n' >> /etc/gitconfig",
        );
    }
    host.cli(["sandbox", "rm", "stopped"]).json();
    upgrade_daemon(&mut host);
    host.cli(["restore", "stopped"]).json();
    for name in names {
        let settings = stdout_of(&host.exec(name, "grep = /etc/gitconfig | xargs"));
        assert_eq!(
            settings, "trustctime = false checkStat = minimal\n",
            "{name}"
        );
    }
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn guard_of_the_seventh_release_is_replaced() {
    crate::failover::leases::check_replacements_of_the_guard(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn guard_of_the_sixth_release_is_replaced() {
    crate::failover::leases::check_replacements_of_the_guard(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn guard_of_the_fifth_release_is_replaced() {
    crate::failover::leases::check_replacements_of_the_guard(FIFTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn guard_of_the_third_release_is_replaced() {
    crate::failover::leases::check_replacements_of_the_guard(THIRD);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_first_release_opens() {
    let mut host = TestHost::of_release(&Release::find(FIRST));
    let written = WrittenState::write(&host, FIRST);
    upgrade_daemon(&mut host);
    written.check(&host);
    assert_eq!(Operator::connect(&host).count_unsealed(), 0);

    // Its processes cannot move into a user namespace. Their files can, and the user is told.
    for name in ["running", "paused"] {
        wait_until("it is back in the state that it is named after", || {
            run_line(&host, &format!("sandbox show {name}"))["state"] == name
        });
    }
    assert!(host.log().contains("cannot adopt a sandbox of release 0.1"));
    run_line(&host, "sandbox resume paused");
    let forked = run_line(&host, "fork stopped new");
    assert!(forked["processes_lost"].is_string(), "{forked}");
    assert_eq!(stdout_of(&host.exec("new", "cat /root/note")), "stopped\n");
    let restored = host.cli(["restore", "stopped"]);
    assert!(
        restored.json()["processes_lost"].is_string(),
        "{restored:?}"
    );
    assert!(
        restored.stderr.contains("but not its processes"),
        "{restored:?}"
    );
    for name in ["running", "paused", "stopped"] {
        assert!(
            read_mask(&host, name).contains(&"processes_lost".into()),
            "{name}"
        );
        let note = stdout_of(&host.exec(name, "cat /root/note"));
        assert_eq!(note, format!("{name}\n"));
        assert_eq!(ask_counter(&host, name), None);
    }

    let list = host.cli(["sandbox", "list"]).json();
    let ids: Vec<String> = list.as_array().unwrap().iter().map(id_of).collect();
    for id in &ids {
        host.cli(["sandbox", "rm", "--forget", id]).json();
    }
    assert_eq!(host.find_leftovers(&ids), [""; 0]);
    let old_dirs = std::fs::read_dir(host.state().join("fs/sandboxes"));
    assert_eq!(old_dirs.unwrap().count(), 0);
}

#[test]
fn unsealed_records_are_refused_after_the_upgrade() {
    let mut host = TestHost::of_release(&Release::find(LAST));
    let created = host.create("honest");
    upgrade_daemon(&mut host);
    Operator::connect(&host).forge_sandbox(&host, "forged");
    host.stop();
    host.start();
    let refused = host.cli(["restore", "forged"]);
    assert!(refused.stderr.contains("no sandbox"), "{refused:?}");
    let status = host.cli(["status"]).json();
    let conditions = status["conditions"].to_string();
    assert!(conditions.contains("sandbox forged"), "{status}");

    // The forged turn would lead the next restore back to an earlier state.
    host.exec("honest", "echo new > /root/note");
    Operator::connect(&host).forge_turn(&created);
    let refused = host.cli(["restore", "--force", "honest"]);
    assert!(refused.stderr.contains("unsealed"), "{refused:?}");
    assert_eq!(host.processes(&id_of(&created)).len(), 1, "it runs on");
    host.cli(["sandbox", "rm", "--forget", "honest"]).json();
}
