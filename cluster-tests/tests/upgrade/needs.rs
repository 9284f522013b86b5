//! No host runs a sandbox whose needs it does not meet, or erases what a later release wrote.

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{Fleet, TestHost};
use tidepool_proto::DomainKey;
use tidepool_proto::sealed::SealedRecord;

use super::operator::Operator;
use super::{LAST, run_line, send_post, upgrade_daemon};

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
    Operator::connect(host).use_store(async |client| {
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

#[test]
#[ignore = "starts two releases, and backs up an image: ops/test --long"]
fn host_of_the_last_release_serves_a_sandbox_with_needs_and_never_runs_it() {
    let mut fleet = Fleet::of_release(2, &Release::find(LAST));
    fleet.host_mut(0).add_option("--feature", "datasets");
    upgrade_daemon(fleet.host_mut(0));
    let (new, old) = (fleet.host(0), fleet.host(1));
    assert_eq!(run_line(new, CREATE)["needs"], json!(["datasets"]));
    old.exec("picky", "echo kept > /root/note");
    let forks = run_line(old, "fork picky twin --count 2");
    for fork in [0, 1].map(|i| &forks["made"][i]["sandbox"]) {
        assert_eq!(fork["host"], "host-0", "{forks}");
        assert_eq!(fork["needs"], json!(["datasets"]));
    }

    let location = new.state().with_file_name("backups");
    let location = format!("--location {}", location.display());
    run_line(new, &format!("backup create {location}"));
    run_line(new, "sandbox rm --forget picky twin-1 twin-2");
    run_line(new, &format!("backup restore {location}"));
    for name in ["picky", "twin-1", "twin-2"] {
        assert_eq!(stdout_of(&new.exec(name, "cat /root/note")), "kept\n");
        assert_refused(new, &format!("sandbox move {name} host-1"), "datasets");
    }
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
    let body = json!({"name": "other", "image": "small", "later": []});
    let response = send_post(host, "sandboxes", &body);
    assert!(
        response.contains(r#"does not know the field \"later\""#),
        "{response}"
    );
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
