//! The memory, the files and the connections of all services come back together.

use serde_json::{Value, json};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{Fleet, TestHost, build_rootfs};

use super::{ASK, create_group, describe_pair, read_beside, run, run_in};
use crate::failover::host_of;

#[track_caller]
fn expect_number(host: &TestHost, sandbox: &str, number: usize) {
    let answer = run_in(host, &format!("{sandbox}/app"), ASK);
    assert_eq!(answer, number.to_string());
}

#[test]
fn connection_survives_restore_fork_rollback_sleep_and_restart() {
    let mut host = TestHost::new();
    create_group(&host, "g", describe_pair());
    run_in(&host, "g/db", "echo 1 | tee /data/v /scratch/t /root/f");
    expect_number(&host, "g", 1);
    let first = run(&host, "sandbox show g");
    let turn = &first["turn"];
    host.kill_and_restore("g");
    expect_number(&host, "g", 2);
    let read_all = "cat /data/v /scratch/t /root/f";
    assert_eq!(run_in(&host, "g/db", read_all), "1\n1\n1");

    run_in(&host, "g/db", "echo 2 | tee /data/v /scratch/t /root/f");
    run(&host, "fork g f");
    let fork = run(&host, "sandbox show f");
    expect_number(&host, "f", 3);
    expect_number(&host, "f", 4);
    expect_number(&host, "g", 3);
    run_in(&host, "f/db", "echo 3 >/data/v");
    assert_eq!(run_in(&host, "f/app", "cat /shared/v"), "3");
    assert_eq!(run_in(&host, "g/app", "cat /shared/v"), "2");

    let diff = run(&host, &format!("checkpoint diff g @{turn}")).to_string();
    assert!(diff.contains("db/root/f") && diff.contains("shared/v"));
    run(&host, &format!("rollback g --to @{turn}"));
    expect_number(&host, "g", 2);
    assert_eq!(run_in(&host, "g/db", read_all), "1\n1\n1");

    run(&host, "sandbox sleep g");
    expect_number(&host, "g", 3);
    host.kill();
    host.start();
    expect_number(&host, "g", 4);
    assert_eq!(host.cli(["sandbox", "rm", "f", "--forget"]).code, 0);
    run(&host, "restore --force g");
    expect_number(&host, "g", 5);

    run(&host, "restore --force --files-only g");
    expect_number(&host, "g", 1);
    assert_eq!(run_in(&host, "g/db", "cat /data/v; ls /scratch"), "1");
    assert_eq!(host.cli(["sandbox", "rm", "g", "--forget"]).code, 0);
    let ids = [id_of(&first), id_of(&fork)];
    let mut left = host.find_leftovers(&ids);
    left.retain(|line| ids.iter().any(|id| line.contains(id)));
    assert_eq!(left, [""; 0]);
}

#[test]
fn connection_and_volume_survive_the_wait_of_a_ready_instance() {
    let host = TestHost::new();
    create_group(&host, "g", describe_pair());
    expect_number(&host, "g", 1);
    let turn = &run(&host, "sandbox show g")["turn"];
    run(
        &host,
        &format!("checkpoint ready g @{turn} --forks 1 --rollback"),
    );
    expect_number(&host, "g", 2);
    for (name, line) in [("f", "fork g f --checkpoint"), ("g", "rollback g --to")] {
        assert!(run(&host, &format!("{line} @{turn}"))["ready_for_ms"].is_u64());
        expect_number(&host, name, 2);
    }
    run_in(&host, "g/db", "echo new >/data/v");
    host.kill_and_restore("g");
    expect_number(&host, "g", 3);
    assert_eq!(run_in(&host, "g/app", "cat /shared/v"), "new");
}

#[test]
fn connection_survives_a_move_and_a_killed_host() {
    let mut fleet = Fleet::new(3);
    create_group(fleet.host(0), "g", describe_pair());
    run_in(fleet.host(1), "g/db", "echo kept >/data/v");
    expect_number(fleet.host(1), "g", 1);
    let target = (host_of(fleet.host(0), "g") + 1) % 3;
    run(fleet.host(0), &format!("sandbox move g host-{target}"));
    expect_number(fleet.host(0), "g", 2);
    fleet.kill_machine(target);
    let survivor = fleet.host((target + 1) % 3);
    expect_number(survivor, "g", 3);
    assert_eq!(run_in(survivor, "g/app", "cat /shared/v"), "kept");
}

/// `TIDEPOOL_GROUP_KILLS` lowers the number of killed hosts.
#[test]
#[ignore = "kills 50 hosts: ops/test --long"]
fn open_transaction_under_load_survives_killed_hosts_and_forks() {
    let kills = std::env::var("TIDEPOOL_GROUP_KILLS").map_or(50, |n| n.parse().expect("a number"));
    let mut fleet = Fleet::new(3);
    let image = build_rootfs("servers");
    let import = format!("image import servers {}", image.display());
    run(fleet.host(0), &import);
    let mut group: Value = serde_json::from_str(&read_beside("shop.json")).expect("a group");
    group["services"][0]["command"] = json!(["python3", "-c", read_beside("shop.py"), "load"]);
    create_group(fleet.host(0), "shop", group);
    expect_number(fleet.host(0), "shop", 1);
    for round in 1..=kills {
        let killed = host_of(fleet.host(0), "shop");
        fleet.kill_machine(killed);
        expect_number(fleet.host((killed + 1) % 3), "shop", round + 1);
        fleet.host_mut(killed).start();
        fleet.wait_for_replicas(3);
        eprintln!("the transaction has survived {round} killed hosts");
    }
    for number in 0..8 {
        let (host, fork) = (fleet.host(number % 3), format!("fork-{number}"));
        run(host, &format!("fork shop {fork}"));
        expect_number(host, &fork, kills + 2);
        expect_number(host, &fork, kills + 3);
        run(host, &format!("sandbox stop {fork}"));
    }
    expect_number(fleet.host(0), "shop", kills + 2);
}
