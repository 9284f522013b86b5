//! Merges, resizes and named volumes, where a group differs from a single container.

use serde_json::json;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::host::is_init;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, id_of};
use tidepool_cluster_tests::{SharedHost, TestHost};
use tidepool_proto::api::volumes::VolumeTarget;

use super::{ASK, create_group, describe_pair, run, run_in};

#[test]
fn merge_reaches_each_service_and_volume_and_keeps_identities_and_connections() {
    let host = SharedHost::borrow();
    let mut group = describe_pair();
    let mounts = group["services"][0]["mounts"].as_array_mut().unwrap();
    mounts.push(json!({"volume": "shared", "subpath": "passwd.master", "target": "/bound"}));
    let mounts = group["services"][1]["mounts"].as_array_mut().unwrap();
    // The volume begins with the files of this directory of the image.
    mounts[0]["target"] = "/usr/share/base-passwd".into();
    create_group(&host, "g", group);
    run_in(
        &host,
        "g/db",
        "echo 1 >/etc/machine-id; ln -s /usr/share/base-passwd /data",
    );
    run(&host, "fork g f");
    run_in(&host, "f/app", "echo app >/root/new; rm /etc/issue");
    let edits = "echo db >/root/new; mkdir /data/d; echo v >/data/d/v; chown 7:8 /data/d/v";
    run_in(&host, "f/db", &format!("{edits}; echo 2 >/etc/machine-id"));
    // The record of a turn has room for 4 KiB of this command, with the name of its service.
    let comment = "x".repeat(5000);
    run_in(&host, "g/db", &format!("echo ours >/data/ours #{comment}"));
    let turns = host.cli(["turn", "list", "g"]).json().to_string();
    assert!(turns.contains(&format!("{}…", &comment[..2000])), "{turns}");
    run(&host, "checkpoint merge f --into g");
    for count in ["1", "2"] {
        let script =
            "test ! -e /etc/issue && cat /root/new /shared/{ours,d/v}; stat -c %u:%g /shared/d/v";
        assert_eq!(run_in(&host, "g/app", script), "app\nours\nv\n7:8");
        assert_eq!(
            run_in(
                &host,
                "g/db",
                "ls /etc/issue; cat /root/new /etc/machine-id"
            ),
            "/etc/issue\ndb\n1"
        );
        assert_eq!(run_in(&host, "g/app", ASK), count);
        run(&host, "restore --force g");
    }

    run_in(
        &host,
        "f/db",
        "echo more >>/data/passwd.master; echo later >/root/later",
    );
    let refused = host.cli("checkpoint merge f --into g".split(' '));
    assert_eq!(refused.code, EXIT_CONFLICT, "{refused:?}");
    assert!(refused.stderr.contains("passwd.master"), "{refused:?}");
    run_in(&host, "g/db", "test ! -e /root/later");
}

/// Reads the limit of processes of each service from its cgroup, the lowest first.
fn read_pid_limits(host: &TestHost, sandbox: &str) -> Vec<u32> {
    let id = id_of(&run(host, &format!("sandbox show {sandbox}")));
    let read = |init: u32| {
        let cgroups = std::fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap();
        let own = cgroups.lines().last().unwrap().rsplit(':').next().unwrap();
        let read = |top| std::fs::read_to_string(format!("/sys/fs/cgroup{top}{own}/pids.max"));
        read("")
            .or_else(|_| read("/pids"))
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    };
    let mut limits = Vec::from_iter(host.processes(&id).into_iter().filter(is_init).map(read));
    limits.sort_unstable();
    limits
}

#[test]
fn services_share_new_limits_over_restores_and_forks() {
    let host = SharedHost::borrow();
    let mut group = describe_pair();
    for (position, mib, pids) in [(0, 64, 100), (1, 192, 300)] {
        group["services"][position]["memory_bytes"] = (mib << 20).into();
        group["services"][position]["pids"] = pids.into();
    }
    create_group(&host, "g", group);
    let allocate = "python3 -c 'b\"x\" * (150 << 20)'";
    run_in(&host, "g/app", &format!("! {allocate}"));
    let resized = run(&host, "sandbox resize g --memory 1GiB --pids 800");
    assert_eq!(resized["limits"]["memory_bytes"], 1 << 30);
    assert!(resized["needs"].is_null(), "{resized}");
    let check = |name: &str| {
        assert_eq!(read_pid_limits(&host, name), [200, 600], "{name}");
        run_in(&host, &format!("{name}/app"), allocate);
    };
    check("g");
    run(&host, "rollback g --to @1");
    check("g");
    let request = json!({"name": "f", "checkpoint": "@1", "cpu_millis": 1000});
    let call = calls::fork_sandbox("g", &serde_json::from_value(request).unwrap());
    let fork = json!(host.api().ask(call).unwrap().sandbox);
    assert_eq!(fork["limits"]["cpu_millis"], 1000);
    check("f");
    run(&host, "restore --force --files-only g");
    check("g");
}

#[test]
fn named_volume_lies_in_the_default_service_and_takes_changes_from_outside() {
    let host = TestHost::new();
    run(&host, "volume create out");
    let create = |path: &str| {
        let mut group = describe_pair();
        group["default_service"] = "db".into();
        let volumes = json!([{"name": "out", "path": path}]);
        let request = json!({"name": "g", "image": "", "group": group, "volumes": volumes});
        host.api().ask(calls::create_sandbox(
            &serde_json::from_value(request).unwrap(),
        ))
    };
    for taken in ["/data/out", "/scratch"] {
        let refusal = format!("{:#}", create(taken).unwrap_err());
        assert!(refusal.contains("overlap"), "{refusal}");
    }
    assert_eq!(create("/out").unwrap().needs, [""; 0]);
    assert_eq!(run(&host, "volume show out")["writer"]["path"], "/db/out");
    run_in(&host, "g/app", "test ! -e /out");
    // The default service has the names of its group too.
    run_in(
        &host,
        "g/db",
        "getent hosts app && echo inside >/out/a && ! rmdir /out",
    );
    let target = VolumeTarget {
        path: "b".into(),
        ..VolumeTarget::default()
    };
    let write = calls::write_volume_file("out", &target, "outside".into());
    host.api().ask(write).unwrap();
    assert_eq!(run_in(&host, "g/db", "cat /out/b"), "outside");
    assert_eq!(run_in(&host, "g/app", ASK), "1");
    run(&host, "sandbox rm g --forget");
    run(&host, "gc run --grace 0s");
    assert_eq!(host.cli(["volume", "read", "out", "a"]).stdout, "inside\n");
}
