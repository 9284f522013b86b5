//! Backups of real sandboxes, and their return after the loss of all machines.

mod local_files;
mod vendors;

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::network::TestNetwork;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, stdout_of};
use tidepool_cluster_tests::s3::S3Server;
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, wait_until};

const KEYED: &str = "exec web --key once -- sh -c 'echo ran >> /root/log; seq 2000; date +%N'";

fn run(host: &TestHost, line: &str) -> CommandOutput {
    let (words, script) = line.split_once(" '").unwrap_or((line, ""));
    let script = script.strip_suffix('\'');
    host.cli(words.split(' ').chain(script))
}

/// Runs `export-key` or `import-key` for a host, with the files in `dir`.
fn move_key(host: &TestHost, verb: &str, dir: &Path) -> Value {
    std::fs::write(dir.join("passphrase"), "a long passphrase\n").unwrap();
    let (dir, state) = (dir.display(), host.state());
    let options = format!(
        "--passphrase-file {dir}/passphrase --state-dir {}",
        state.display()
    );
    run(host, &format!("backup {verb} {dir}/key.json {options}")).json()
}

fn read_warnings(host: &TestHost) -> String {
    run(host, "status").json()["conditions"].to_string()
}

/// Gives `web` memory, a journaled result and an annotation. Returns that result's output.
fn prepare_web(host: &TestHost) -> String {
    host.create("web");
    start_counter(host, "web");
    let mut annotation = host.api().ask(calls::read_annotation("web")).unwrap();
    annotation.text = "a note".into();
    let replace = calls::replace_annotation("web", &annotation);
    host.api().ask(replace).unwrap();
    stdout_of(&run(host, KEYED).json())
}

fn check_web(host: &TestHost, journaled: &str) {
    assert_eq!(stdout_of(&run(host, KEYED).json()), journaled);
    assert_eq!(stdout_of(&host.exec("web", "cat /root/log")).trim(), "ran");
    assert_eq!(ask_counter(host, "web"), Some(2));
    let annotation = host.api().ask(calls::read_annotation("web")).unwrap();
    assert_eq!(annotation.text, "a note");
}

#[test]
fn scheduled_backup_in_a_directory_brings_a_sandbox_to_a_new_host() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (disk, mut old) = (dir.path().join("disk"), TestHost::new());
    let location = format!("--location {}/backups", disk.display());
    assert_eq!(run(&old, "backup create").code, EXIT_INVALID);
    let journaled = prepare_web(&old);
    // The event log of the old cluster becomes longer than that of the new one.
    for number in 0..20 {
        run(&old, &format!("team create other-{number}")).json();
    }
    run(&old, "team create red --image small").json();
    let old_token = create_token(&old);
    let key = move_key(&old, "export-key", dir.path());
    old.stop();
    old.add_option("--backup-to", disk.join("backups"));
    old.add_option("--backup-every", "1s");
    old.add_option("--backup-keep-last", "1");
    old.add_option("--backup-keep-daily", "0");
    old.add_option("--backup-keep-weekly", "0");
    old.start();
    wait_until("the status tells of the missing disk", || {
        read_warnings(&old).contains("the scheduled backup failed")
    });
    old.wait_for_condition("backup_failed");
    std::fs::create_dir(&disk).unwrap();
    wait_until("a later backup has replaced the first", || {
        let list = run(&old, "backup list");
        list.code == 0 && list.json()["backups"][0]["number"].as_u64() > Some(1)
    });
    assert!(!read_warnings(&old).contains("backup"));
    old.kill();
    old.clear_options();

    // As after an installation, the new daemon runs with a key of its own.
    let mut new = TestHost::empty();
    let refused = run(&new, &format!("backup restore {location}"));
    assert_eq!(refused.code, EXIT_CONFLICT);
    assert!(refused.stdout.contains(key["key_id"].as_str().unwrap()));
    assert_eq!(move_key(&new, "import-key", dir.path()), key);
    new.stop();
    new.start();
    let restore_web = format!("backup restore web {location}");
    let restored = run(&new, &restore_web).json();
    assert_eq!(restored["images"], json!(["small"]));
    check_web(&new, &journaled);
    assert_eq!(run(&new, &restore_web).code, EXIT_CONFLICT);
    run(&new, "sandbox rm --forget web").json();
    run(&new, &restore_web).json();
    check_web(&new, &journaled);
    check_return_of_team(&new, &location, &old_token);
}

fn create_token(host: &TestHost) -> String {
    let made = run(host, "token create ci --team red").json();
    made["token"].as_str().unwrap().to_owned()
}

fn check_return_of_team(host: &TestHost, location: &str, old_token: &str) {
    for _ in 0..2 {
        let restored = run(host, &format!("backup restore {location}"));
        assert!(restored.stderr.contains("make new tokens"), "{restored:?}");
    }
    // Access tokens of the E2B API depend on the row alone.
    assert!(run(host, "token list").json()[0]["revoked_ms"].is_u64());
    let refused = host.cli_with_token(old_token, &["events"]);
    assert!(refused.stdout.contains("a new token"), "{refused:?}");
    let events = host.cli_with_token(&create_token(host), &["events"]).json();
    assert_eq!(events["events"][0]["kind"], "token.created");
}

#[test]
fn imported_key_never_replaces_one_that_the_store_needs() {
    let (dir, other) = (tempfile::tempdir().unwrap(), TestHost::empty());
    move_key(&other, "export-key", dir.path());
    let mut host = TestHost::empty();
    run(&host, &format!("image import own {}", dir.path().display())).json();
    move_key(&host, "import-key", dir.path());
    host.stop();
    host.start();
    assert!(read_warnings(&host).contains("image own needs the present one"));
    assert_eq!(run(&host, "image list").json()[0]["name"], "own");
}

#[test]
fn forgotten_sandbox_comes_back_from_s3_over_a_faulty_link() {
    let (s3, network) = (S3Server::start().with_long_listing(), TestNetwork::new([1]));
    let _proxy = s3.serve_in(&network.open(1).unwrap());
    let mut host = TestHost::in_network(network.open(1).unwrap(), s3.list_options());
    host.start();
    host.import_small();
    let journaled = prepare_web(&host);
    run(&host, "backup create").json();
    run(&host, "sandbox rm --forget web").json();
    assert_eq!(run(&host, "backup verify").json()["damaged"], json!([]));
    run(&host, "backup restore web").json();
    check_web(&host, &journaled);
    check_faults_were_met(&s3);
}

#[test]
#[ignore = "needs two clusters of three machines"]
fn new_cluster_restores_all_sandboxes_from_s3_after_three_machines_are_destroyed() {
    let (s3, dir) = (
        S3Server::start().with_long_listing(),
        tempfile::tempdir().unwrap(),
    );
    let serve = |fleet: &Fleet| [0, 1, 2].map(|i| s3.serve_in(&fleet.open_host_network(i)));
    let old = Fleet::with_options(3, |_| s3.list_options());
    let _proxies = serve(&old);
    let journaled = prepare_web(old.host(0));
    for (i, name) in [(1, "paused"), (2, "stopped"), (2, "worker")] {
        old.host(i).create(name);
        start_counter(old.host(i), name);
    }
    run(old.host(0), "sandbox pause paused").json();
    run(old.host(0), "sandbox rm stopped").json();
    move_key(old.host(1), "export-key", dir.path());
    let first = run(old.host(0), "backup create").json()["sent_bytes"].clone();
    let (first, before) = (first.as_u64().unwrap(), s3.traffic.sent_bytes.load(Relaxed));
    run(old.host(2), "backup create").json();
    let second = s3.traffic.sent_bytes.load(Relaxed) - before;
    eprintln!("first backup: {first} bytes; second, with headers and retries: {second} bytes");
    assert!(second * 100 < first);
    run(old.host(1), "backup rm 1").json();
    let states = [0, 1, 2].map(|i| old.host(i).state());
    drop(old);
    assert!(states.iter().all(|state| !state.exists()));

    let import_key = |host: &TestHost| drop(move_key(host, "import-key", dir.path()));
    let new = Fleet::start_empty(3, None, |_| s3.list_options(), import_key);
    let _proxies = serve(&new);
    new.wait_for_replicas(3);
    assert_eq!(
        run(new.host(2), "backup verify").json()["damaged"],
        json!([])
    );
    let restored = run(new.host(1), "backup restore").json();
    assert_eq!(restored["sandboxes"].as_array().unwrap().len(), 4);
    let host = new.host(0);
    let show = |name: &str| run(host, &format!("sandbox show {name}")).json();
    assert_ne!(show("web")["host"], show("worker")["host"]);
    assert_eq!(show("paused")["state"], "paused");
    assert_eq!(show("stopped")["state"], "dead");
    run(host, "sandbox resume paused").json();
    run(host, "restore stopped").json();
    check_web(host, &journaled);
    for name in ["paused", "stopped", "worker"] {
        assert_eq!(ask_counter(host, name), Some(2), "{name}");
    }
    host.create("of-the-restored-image");
    check_faults_were_met(&s3);
}

fn check_faults_were_met(s3: &S3Server) {
    let traffic = &s3.traffic;
    eprintln!("{traffic:?}");
    let faults = [
        &traffic.throttled,
        &traffic.broken_requests,
        &traffic.broken_responses,
    ];
    assert!(faults.iter().all(|count| count.load(Relaxed) > 0));
    assert!(traffic.later_pages.load(Relaxed) > 0);
}
