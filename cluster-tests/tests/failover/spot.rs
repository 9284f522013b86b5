//! A spot host joins from its token, leaves at its cloud's notice, and is forgotten.

use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::cloud::{CLOUDS, CloudImitation};
use tidepool_cluster_tests::output::{EXIT_FAILED, EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, wait_until};

use super::host_of;

const GATED: &str = "echo began >>/root/runs; until [ -e /root/go ]; do sleep 0.05; done
    cat /root/runs; rm /root/runs /root/go";

fn configure(host: &mut TestHost, cloud: &str, token: &str, imitation: &CloudImitation) {
    host.clear_options();
    host.add_option("--host-name", "host-1");
    host.add_option("--spot", cloud);
    host.add_option("--spot-metadata", imitation.addr.to_string());
    host.add_option("--join", token);
}

fn wait_for_state(fleet: &Fleet, state: Option<&str>) {
    wait_until(&format!("the spot host is {state:?}"), || {
        fleet.host(0).cli(["host", "list"]).json()[1]["state"].as_str() == state
    });
}

/// Gives the notice while a command runs on the spot host.
fn reclaim_under_command(fleet: &Fleet, id: &str, imitation: &CloudImitation) {
    let lasting = fleet.host(0);
    wait_for_state(fleet, Some("active"));
    lasting.cli(["sandbox", "move", "a", "host-1"]).json();
    let mut command = lasting.command(["exec", "a", "--", "sh", "-c", GATED]);
    let command = command.stdout(Stdio::piped()).spawn().unwrap();
    let runs = fleet.host(1).upper_dir(id).join("root/runs");
    wait_until("the command runs", || runs.exists());
    imitation.set_notice(true);
    wait_until("the sandbox has left", || {
        let shown = lasting.cli(["sandbox", "show", "a"]);
        let shown: Value = serde_json::from_str(&shown.stdout).unwrap_or_default();
        shown["host"] == "host-0" && shown["state"] == "running"
    });
    wait_for_state(fleet, Some("draining"));
    lasting.exec("a", "touch /root/go");
    let result = CommandOutput::wait_for(command).json();
    assert_eq!(stdout_of(&result), "began\n", "{result}");
    assert!(!result.to_string().contains("second_run"), "{result}");
}

#[test]
fn spot_host_has_only_a_hosts_rights_and_evacuates_at_the_notice_of_each_cloud() {
    let mut fleet = Fleet::new(1);
    let invite = |minutes| {
        let command = ["host", "invite", "--spot", "--minutes", minutes];
        fleet.host(0).cli(command).json()
    };
    let short_lived = invite("1");
    let invitation = invite("600");
    let token = invitation["token"].as_str().unwrap();
    let id = id_of(&fleet.host(0).create("a"));
    // The package has started a host that is alone.
    fleet.add_lone_host();
    let imitation = CloudImitation::start(&fleet.open_host_network(1));

    for cloud in CLOUDS {
        fleet.host_mut(1).stop();
        // The drain ends with its notice, also in another daemon.
        imitation.set_notice(false);
        configure(fleet.host_mut(1), cloud, token, &imitation);
        fleet.host_mut(1).start();
        reclaim_under_command(&fleet, &id, &imitation);
    }
    let spot = fleet.host(1);
    let nodes = fleet.host(0).cli(["node", "list"]).json();
    assert_eq!(nodes.as_array().unwrap().len(), 1, "{nodes}");
    assert!(!spot.state().join("store").exists());
    for (request, reason) in [
        ("host invite", "role host does not allow"),
        ("host invite --spot", "role host does not allow"),
        ("gc run", "no operator's rights"),
    ] {
        spot.cli(request.split(' '))
            .assert_refused(EXIT_FAILED, reason);
    }

    // The drain of an operator outlasts the notice, whose note is gone then.
    fleet.host(0).cli(["host", "drain", "host-1"]).json();
    assert!(!spot.state().join("noticed").exists());

    // A new boot ends the drain, even if the cloud does not answer.
    fleet.kill_machine(1);
    drop(imitation);
    wait_for_state(&fleet, None);
    std::fs::write(fleet.host(1).state().join("noticed"), "an earlier boot").unwrap();
    fleet.host_mut(1).start();
    wait_for_state(&fleet, Some("active"));
    wait_until("the missing service is a condition", || {
        let status = fleet.host(1).cli(["status"]).stdout;
        status.contains("would miss a notice")
    });

    let expiring = fleet.host(0).wait_for_condition("certificate_expiring");
    let serial = short_lived["serial"].as_str().unwrap();
    assert!(expiring.message.contains(&serial[..8]), "{expiring:?}");
    let serial = invitation["serial"].as_str().unwrap();
    fleet.host(0).cli(["certificate", "revoke", serial]).json();
    wait_until("the revoked host has lost its lease", || {
        fleet.host(0).cli(["host", "list"]).json()[1]["state"] != "active"
    });
    fleet.kill_machine(1);
    let refusal = fleet.host_mut(1).start_refused();
    assert!(refusal.contains("revoked"), "{refusal}");
    assert_eq!(host_of(fleet.host(0), "a"), 0);
    fleet.drop_removed_host();
}

/// Returns a drained lasting host, and the token for the spot host that has yet to start.
fn prepare_empty_fleet(minutes: &str) -> (Fleet, String) {
    let mut fleet = Fleet::new(1);
    let invite = ["host", "invite", "--spot", "--minutes", minutes];
    fleet.add_lone_host();
    fleet.host_mut(1).stop();
    fleet.host(0).cli(["host", "drain", "host-0"]).json();
    let invitation = fleet.host(0).cli(invite).json();
    (fleet, invitation["token"].as_str().unwrap().into())
}

#[test]
fn work_waits_for_the_first_host_and_a_notice_saves_what_no_host_takes() {
    let (mut fleet, token) = prepare_empty_fleet("600");
    let create = ["sandbox", "create", "a", "small"];
    let refused = fleet.host(0).cli(create);
    assert!(refused.stdout.contains("no_room"), "{refused:?}");
    let mut creation = fleet.host(0).command(create.iter().chain(&["--wait=10m"]));
    let creation = creation.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("the creation waits", || {
        fleet.host(0).cli(["status"]).json()["memory"]["waiting"] == 1
    });
    let imitation = CloudImitation::start(&fleet.open_host_network(1));
    configure(fleet.host_mut(1), "azure", &token, &imitation);
    fleet.host_mut(1).start();
    let id = id_of(&CommandOutput::wait_for(creation).json());

    let mut command = fleet
        .host(0)
        .command(["exec", "a", "--", "sh", "-c", GATED]);
    let command = command.stdout(Stdio::piped()).spawn().unwrap();
    let runs = fleet.host(1).upper_dir(&id).join("root/runs");
    wait_until("the command runs", || runs.exists());
    imitation.set_notice(true);
    wait_until("the sandbox is saved, and has ended", || !runs.exists());
    fleet.kill_machine(1);
    fleet
        .host(0)
        .cli(["host", "drain", "host-0", "--undo"])
        .json();
    fleet.host(0).exec("a", "touch /root/go");
    let result = CommandOutput::wait_for(command).json();
    assert_eq!(stdout_of(&result), "began\n", "{result}");
    assert!(!result.to_string().contains("second_run"), "{result}");
    imitation.set_notice(false);
    fleet.host_mut(1).start();
}

#[test]
fn restart_is_approved_only_after_the_last_sandbox_has_left() {
    let (mut fleet, token) = prepare_empty_fleet("600");
    let imitation = CloudImitation::start(&fleet.open_host_network(1));
    configure(fleet.host_mut(1), "azure", &token, &imitation);
    fleet.host_mut(1).start();
    let (lasting, spot) = (fleet.host(0), fleet.host(1));
    lasting.create("a");
    imitation.schedule_restart();
    spot.wait_for_condition("drain_blocked");
    let asked = imitation.count_requests();
    wait_until("the host has looked at its notice again", || {
        imitation.count_requests() > asked + 1
    });
    assert!(!imitation.is_approved());
    lasting.cli(["host", "drain", "host-0", "--undo"]).json();
    wait_until("the restart is approved", || imitation.is_approved());
    assert_eq!(host_of(lasting, "a"), 0);
}

#[test]
fn wake_and_restore_in_an_empty_fleet_lack_room_until_a_host_comes() {
    let fleet = Fleet::new(1);
    let host = fleet.host(0);
    for (name, verb) in [("asleep", "sleep"), ("stopped", "stop")] {
        host.create(name);
        host.cli(["sandbox", verb, name]).json();
    }
    host.cli(["host", "drain", "host-0"]).json();
    let requests = [
        "exec asleep -- true",
        "sandbox pause asleep",
        "restore stopped",
        "rollback stopped --to @1",
    ];
    for request in requests {
        let refused = host.cli(request.split(' '));
        assert_eq!(refused.code, EXIT_UNAVAILABLE, "{request}: {refused:?}");
        assert!(refused.stdout.contains("no_room"), "{request}: {refused:?}");
    }
    host.cli(["host", "drain", "host-0", "--undo"]).json();
    for request in requests {
        host.cli(request.split(' ')).json();
    }
}

#[test]
#[ignore = "waits for a token to expire"]
fn spot_host_leaves_before_the_end_of_its_token_and_is_then_shut_out() {
    let (mut fleet, token) = prepare_empty_fleet("1");
    let imitation = CloudImitation::start(&fleet.open_host_network(1));
    configure(fleet.host_mut(1), "none", &token, &imitation);
    fleet.host_mut(1).start();
    fleet.host(0).create("a");
    fleet.host(0).exec("a", super::TICKER);
    fleet
        .host(0)
        .cli(["host", "drain", "host-0", "--undo"])
        .json();
    wait_for_state(&fleet, None);
    let log = fleet.host(1).log();
    assert!(log.contains("its token ends") && log.contains("has expired"));
    assert_eq!(host_of(fleet.host(0), "a"), 0);
    let ticking = fleet.host(0).exec("a", super::IS_TICKING);
    assert_eq!(stdout_of(&ticking), "alive\n");
    assert!(!ticking.to_string().contains("failover"), "{ticking}");
    fleet.drop_removed_host();
}
