//! The two promises of a release: its programs keep working, and its stored data opens whole.
//!
//! A released daemon writes a state, and the present one takes it over. The release's command line
//! does the checks, unless they concern something new.

mod agent;
mod groups;
mod healing;
mod incidents;
mod library;
mod lifetimes;
mod masks;
mod microvm;
mod model_servers;
mod needs;
mod old_init;
pub(crate) mod operator;
mod own_size;
mod quotas;
mod rolling;
mod rows;
mod spot;
mod state;
mod volumes;

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{StoreProcess, TestHost, issue_certificate, run_command};

use self::operator::Operator;
use self::state::WrittenState;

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
/// The newest release. Only the long run builds the others.
pub(crate) const LAST: &str = "9e7b7274";

fn upgrade_daemon(host: &mut TestHost) {
    host.stop();
    host.daemon_release = None;
    host.start();
}

/// Runs `tidepool LINE`, split at spaces, which must succeed.
fn run_line(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

/// Runs the present command line.
fn run_present<const N: usize>(host: &mut TestHost, args: [&str; N]) -> (Value, String) {
    let release = host.client_release.take();
    let output = host.cli(args);
    host.client_release = release;
    (output.json(), output.stderr)
}

/// Returns the turn of a replayed result as it was recorded. From 0.6 on, a command line also shows
/// the incident of the replay itself.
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
fn check_state_and_clients(commit: &str, hidden_images: usize) {
    let release = Release::find(commit);
    let mut host = TestHost::of_release(&release);
    let written = WrittenState::write(&host, &release);
    upgrade_daemon(&mut host);
    written.check(&host, &release);
    state::check_python_client(&host, &release);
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
    let removed = Operator::connect(&host, &release).remove_hidden_images();
    assert_eq!(removed, hidden_images);
    for (name, next) in [("running", 3), ("stopped", 4)] {
        delete_old_inits(&mut host);
        host.cli(["restore", name]).json();
        assert_eq!(ask_counter(&host, name), Some(next), "{name}");
        host.cli(["sandbox", "rm", name]).json();
    }
}

#[test]
fn state_of_the_last_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(LAST, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_sixth_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(SIXTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_fifth_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(FIFTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_fourth_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(FOURTH, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_third_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(THIRD, 0);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_second_release_opens_whole_and_its_clients_work() {
    check_state_and_clients(SECOND, 1);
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

/// During a rolling upgrade, a sandbox can fail over to a host that still waits for its turn.
#[test]
fn host_of_the_last_release_restores_a_new_checkpoint_in_its_own_cgroup() {
    check_restore_of_a_new_checkpoint(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn host_of_the_sixth_release_restores_a_new_checkpoint_in_its_own_cgroup() {
    check_restore_of_a_new_checkpoint(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn host_of_the_fifth_release_restores_a_new_checkpoint_in_its_own_cgroup() {
    check_restore_of_a_new_checkpoint(FIFTH);
}

fn check_restore_of_a_new_checkpoint(commit: &str) {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (data, identity) = (dir.path().join("data"), dir.path().join("identity"));
    let store = StoreProcess::start(&data, "127.0.0.1:0");
    issue_certificate(&data, "host", &identity);
    let options = [
        "--store",
        &store.addr,
        "--store-identity",
        identity.to_str().unwrap(),
    ];
    let mut new = TestHost::with_options(options.map(Into::into));
    let mut old = new.start_second();
    old.stop();
    old.daemon_release = Some(Release::find(commit));
    old.start();
    let id = id_of(&old.create("a"));
    start_counter(&old, "a");
    old.cli(["sandbox", "rm", "a"]).json();
    new.stop();
    let [from, to] = [&old, &new].map(|host| host.state().join("runtime"));
    run_command("cp", &["-aT".as_ref(), from.as_os_str(), to.as_os_str()]);
    new.start();
    new.cli(["restore", "a"]).json();
    assert_eq!(ask_counter(&new, "a"), Some(2));
    new.cli(["sandbox", "rm", "a"]).json();
    old.cli(["restore", "a"]).json();
    assert_eq!(old.processes(&id).len(), 2);
    assert_eq!(ask_counter(&old, "a"), Some(3));
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn state_of_the_first_release_opens_and_its_clients_work() {
    let release = Release::find(FIRST);
    let mut host = TestHost::of_release(&release);
    let written = WrittenState::write(&host, &release);
    upgrade_daemon(&mut host);
    written.check(&host, &release);
    assert_eq!(Operator::connect(&host, &release).count_unsealed(), 0);

    // Its processes cannot move into a user namespace. Their files can, and the user is told.
    let shown = host.cli(["sandbox", "show", "running"]).json();
    let uncovered = shown["not_covered"].to_string();
    assert!(uncovered.contains("user namespaces"), "{shown}");
    host.exec("running", "echo later >> /root/note");
    let (forked, _) = run_present(&mut host, ["fork", "stopped", "new"]);
    assert!(forked["processes_lost"].is_string(), "{forked}");
    assert_eq!(stdout_of(&host.exec("new", "cat /root/note")), "stopped\n");
    for (name, note) in [("stopped", "stopped\n"), ("running", "running\nlater\n")] {
        let (restored, said) = run_present(&mut host, ["restore", "--force", name]);
        assert!(restored["processes_lost"].is_string(), "{restored}");
        assert!(said.contains("but not its processes"), "{said}");
        assert_eq!(stdout_of(&host.exec(name, "cat /root/note")), note);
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
    let release = Release::find(LAST);
    let mut host = TestHost::of_release(&release);
    let created = host.create("honest");
    upgrade_daemon(&mut host);
    Operator::connect(&host, &release).forge_sandbox(&host, "forged");
    host.stop();
    host.start();
    let refused = host.cli(["restore", "forged"]);
    assert!(refused.stderr.contains("no sandbox"), "{refused:?}");
    let status = host.cli(["status"]).json();
    let warnings = status["warnings"].to_string();
    assert!(warnings.contains("sandbox forged"), "{status}");

    // The forged turn would lead the next restore back to an earlier state.
    host.exec("honest", "echo new > /root/note");
    Operator::connect(&host, &release).forge_turn(&created);
    let refused = host.cli(["restore", "--force", "honest"]);
    assert!(refused.stderr.contains("unsealed"), "{refused:?}");
    assert_eq!(host.processes(&id_of(&created)).len(), 1, "it runs on");
    host.cli(["sandbox", "rm", "--forget", "honest"]).json();
}
