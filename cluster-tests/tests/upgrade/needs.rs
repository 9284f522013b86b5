//! No host runs a sandbox whose needs it does not meet, or erases what a later release wrote.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{Fleet, TestHost, wait_until};
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::{DomainKey, ErrorKind};

use super::operator::Operator;
use super::{LAST, THIRD, run_line, upgrade_daemon};

const CREATE: &str = "sandbox create picky small --need datasets";

fn assert_refused(host: &TestHost, line: &str, reason: &str) {
    let output = host.cli(line.split(' '));
    let is_refused = output.code != 0 && output.stderr.contains(reason);
    assert!(is_refused, "{line}: {output:?}");
}

/// Changes a sandbox's record in the store, as a later release would, and returns it.
fn edit_record(host: &TestHost, name: &str, edit: impl FnOnce(&mut Value)) -> Value {
    let key = std::fs::read(host.state().join("domain.key")).unwrap();
    let key = DomainKey::new(key.try_into().unwrap());
    Operator::connect(host, &Release::find(LAST)).use_store(async |client| {
        let stored = client.sandbox_by_name(name).await.unwrap().unwrap();
        let sealed = SealedRecord::decode(&stored.meta).unwrap();
        let mut record = serde_json::from_slice(&sealed.open(&key).unwrap()).unwrap();
        edit(&mut record);
        let plain = serde_json::to_vec(&record).unwrap();
        let meta = SealedRecord::seal(sealed.domain, &key, &plain, [0; 12]).encode();
        client.swap_sandbox_meta(&stored, meta).await.unwrap();
        record
    })
}

/// Starts a host that has the feature, and one that registered while the store was the release's.
fn start_upgraded_fleet() -> Fleet {
    let release = Release::find(THIRD);
    let mut fleet = Fleet::of_release(1, &release);
    fleet.add_host_without_store();
    let early = "sandbox create early small --need tidepool.needs";
    assert_refused(fleet.host(1), early, "upgrade all nodes");
    fleet.host_mut(0).add_option("--feature", "datasets");
    fleet.host_mut(0).client_release = None;
    upgrade_daemon(fleet.host_mut(0));
    wait_until("the store has the features of both hosts", || {
        let hosts = fleet.host(0).api().ask(calls::list_hosts());
        hosts.is_ok_and(|hosts| hosts.iter().all(|host| !host.features.is_empty()))
    });
    fleet
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn released_host_refuses_a_sandbox_with_needs_and_serves_the_others() {
    let mut fleet = start_upgraded_fleet();
    assert_eq!(
        run_line(fleet.host(0), CREATE)["needs"],
        json!(["datasets"])
    );
    fleet.host(1).exec("picky", "echo kept > /root/note");
    fleet.kill_machine(1);
    fleet.host_mut(1).daemon_release = Some(Release::find(THIRD));
    fleet.host_mut(1).start();
    let (new, old) = (fleet.host(0), fleet.host(1));
    assert_refused(old, "sandbox create other small --need datasets", "0.4");
    assert_refused(new, "sandbox move picky host-1", "host-1 lacks");
    let forks = run_line(new, "fork picky twin --count 2");
    for fork in [0, 1].map(|i| &forks["made"][i]["sandbox"]) {
        assert_eq!(fork["host"], "host-0", "{forks}");
        assert_eq!(fork["needs"], json!(["datasets"]));
    }

    let location = format!(
        "--location {}",
        new.state().with_file_name("backups").display()
    );
    run_line(new, &format!("backup create {location}"));
    run_line(new, "sandbox rm --forget picky twin-1 twin-2");
    run_line(new, &format!("backup restore {location}"));
    for name in ["picky", "twin-1", "twin-2"] {
        assert_eq!(stdout_of(&new.exec(name, "cat /root/note")), "kept\n");
        assert_refused(new, &format!("sandbox move {name} host-1"), "datasets");
        run_line(new, &format!("sandbox rm {name}"));
    }

    for line in [
        "restore picky",
        "restore picky --files-only",
        "fork picky other",
    ] {
        assert_refused(old, line, "no sandbox");
    }
    let unknown = old.api().expect_failure(calls::read_annotation("picky"));
    assert_eq!(unknown.kind(), ErrorKind::NotFound, "{unknown}");
    old.create("plain");
    assert_eq!(run_line(old, "sandbox list").as_array().unwrap().len(), 1);
}

fn check_unknown_fields_survive(host: &mut TestHost) {
    run_line(host, "sandbox pause picky");
    let mut expected = edit_record(host, "picky", |record| {
        record["later"] = json!({"a": [1, null]});
        record["spec"]["later"] = json!(u64::MAX);
        record["spec"]["mounts"][0]["later"] = json!("b");
        record["pause"]["later"] = json!(true);
    });
    upgrade_daemon(host);
    let mut annotation = host.api().ask(calls::read_annotation("picky")).unwrap();
    annotation.text = "new".into();
    let replace = calls::replace_annotation("picky", &annotation);
    host.api().ask(replace).unwrap();
    run_line(host, "sandbox resume picky");
    expected["annotation"] = json!("new");
    expected.as_object_mut().unwrap().remove("pause");
    assert_eq!(edit_record(host, "picky", |_| {}), expected);

    run_line(host, "fork picky twin");
    let fork = edit_record(host, "twin", |_| {});
    assert_eq!(fork["spec"]["later"], u64::MAX);
    assert_eq!(fork["spec"]["mounts"], expected["spec"]["mounts"]);
    assert_eq!(fork.get("later"), None);
}

fn check_unknown_setting_is_refused(host: &TestHost) {
    let body = json!({"name": "other", "image": "small", "later": []}).to_string();
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    let head = "POST /v1/strict/sandboxes HTTP/1.0\r\ncontent-type: application/json";
    write!(
        stream,
        "{head}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("does not know the setting"), "{response}");
}

#[test]
fn host_keeps_unknown_fields_and_refuses_needs_that_it_does_not_meet() {
    let data = tempfile::tempdir().unwrap();
    let mut host = TestHost::with_options(["--feature=datasets".into()]);
    let create = format!("{CREATE} --mount {}:/mnt", data.path().display());
    let id = id_of(&run_line(&host, &create));
    check_unknown_fields_survive(&mut host);
    check_unknown_setting_is_refused(&host);

    edit_record(&host, "twin", |record| {
        record["needs"] = json!(["tidepool.later"]);
        record["spec"]["network"] = json!("later");
    });
    host.stop();
    host.add_option("--feature", "tidepool.later");
    assert!(host.start_refused().contains("only a release"));
    host.clear_options();
    host.start();
    assert_eq!(host.processes(&id).len(), 0, "it was adopted");
    assert_eq!(run_line(&host, "sandbox list")[0]["state"], "dead");
    assert_refused(&host, "restore twin", "no sandbox");
    for line in [
        "sandbox create other small --need datasets",
        "restore picky",
        "restore picky --files-only",
        "rollback picky --to @1",
        "fork picky other",
    ] {
        assert_refused(&host, line, "--feature datasets");
    }
}
