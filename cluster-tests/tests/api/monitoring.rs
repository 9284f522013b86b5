//! Conditions, readiness and the events of a failover, on three hosts.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{Fleet, TestHost, program, wait_until};
use tidepool_proto::api::health::{ConditionKind, Severity, condense_conditions};

use super::events::{Follower, list_events, list_kinds};
use super::operators::run;
use super::repository;

/// Returns the kind and the subject of each condition.
pub(crate) fn list_conditions(host: &TestHost) -> Vec<(String, String)> {
    let health = host.api().ask(calls::read_health()).unwrap();
    let conditions = health.conditions.into_iter();
    conditions.map(|c| (c.kind, c.subject)).collect()
}

fn get(host: &TestHost, path: &str) -> String {
    let (mut stream, mut response) = (UnixStream::connect(host.socket()).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.1\r\nconnection: close\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn is_ready(host: &TestHost) -> bool {
    get(host, "/readyz").starts_with("HTTP/1.1 200")
}

#[test]
fn lost_host_is_a_condition_everywhere_and_a_follower_sees_the_failover_without_a_gap() {
    // Host 2 cannot restore processes, which the others have to tell.
    let mut fleet = Fleet::with_options(3, |i| match i {
        2 => vec!["--criu".into(), "/nonexistent/criu".into()],
        _ => Vec::new(),
    });
    let id = id_of(&fleet.host(0).create("web"));
    run(fleet.host(1), "sandbox pause web").json();
    run(fleet.host(1), "sandbox resume web").json();
    let paused = &list_events(fleet.host(2), "--kind sandbox.paused")[0];
    assert_eq!(paused.actor, "root@host-1");
    assert_eq!(paused.host.as_deref(), Some("host-0"));
    let has = |host: &TestHost, kind: &str, subject: &str| {
        list_conditions(host).contains(&(kind.into(), subject.into()))
    };
    wait_until("host 1 knows of the defect", || {
        has(fleet.host(1), "host_degraded", "host-2")
    });
    assert_eq!(run(fleet.host(1), "status --fail-on warning").code, 1);
    assert_eq!(run(fleet.host(1), "status --fail-on critical").code, 0);
    assert!(is_ready(fleet.host(2)));
    run(fleet.host(2), "host drain host-2").json();
    wait_until("a draining host is not ready", || !is_ready(fleet.host(2)));

    let sockets = [0, 1].map(|i| fleet.host(i).socket().display().to_string());
    let mut command = std::process::Command::new(program("tidepool"));
    command.args([
        "--json",
        "--hosts",
        &sockets.join(","),
        "events",
        "--follow",
        "--after",
        "0",
    ]);
    let mut follower = Follower::start(command);
    let mut seen = follower.read_until("host.changed");
    fleet.kill_machine(0);
    seen.extend(follower.read_until("failover.finished"));
    assert_eq!(seen, list_events(fleet.host(2), "--after 0")[..seen.len()]);
    let finished = seen.last().unwrap();
    assert!(list_kinds(&seen).contains(&"failover.started"), "{seen:#?}");
    assert_eq!(finished.sandbox_id.unwrap().to_string(), id);
    assert_eq!(finished.host.as_deref(), Some("host-1"));
    assert_eq!(finished.details["from"], "host-0");
    let steps: Vec<&str> = finished.steps.iter().map(|s| s.name.as_str()).collect();
    assert_eq!(steps, ["assigned", "began", "fetched", "restored"]);

    let survivor = fleet.host(1);
    wait_until("the loss is logged and listed", || {
        let lost = list_events(survivor, "--kind host.lost");
        lost.iter()
            .any(|event| event.host.as_deref() == Some("host-0"))
            && has(survivor, "host_lost", "host-0")
            && has(survivor, "node_silent", "store node 1")
            && has(survivor, "too_few_replicas", "")
    });
    wait_until("the metrics tell", || {
        get(survivor, "/metrics").contains(r#"{kind="host_lost",severity="critical"} 1"#)
    });
    // A shard that the failover did not need may still be electing its leader.
    wait_until("the store is ready", || run(survivor, "status").code == 0);
    assert_eq!(run(survivor, "status --fail-on critical").code, 1);
    assert!(is_ready(survivor));

    fleet.kill_machine(2);
    wait_until("a host without its cluster is not ready", || {
        !is_ready(fleet.host(1))
    });
    assert!(get(fleet.host(1), "/healthz").starts_with("HTTP/1.1 200"));
    let outage = fleet.host(1).wait_for_condition("store_unavailable");
    assert_eq!(outage.severity, Severity::Critical);
}

#[test]
fn long_list_of_conditions_is_bounded_and_keeps_its_count() {
    let raise = |kind: ConditionKind, n: u64| kind.raise(n.to_string(), "m", "r");
    let of_host = |_| condense_conditions((0..100).map(|n| raise(ConditionKind::DiskFilling, n)));
    let lost = (0..11).map(|n| raise(ConditionKind::HostLost, n));
    let all = condense_conditions((0..100).flat_map(of_host).chain(lost));
    assert_eq!(all.len(), 22);
    assert_eq!(
        (all[10].severity, all[10].subject.as_str()),
        (Severity::Critical, "10")
    );
    assert_eq!(all[11..].iter().map(|c| c.count).sum::<u64>(), 10_000);
}

#[test]
fn each_kind_of_condition_has_an_alert_and_a_row_in_the_manual() {
    let read = |path| std::fs::read_to_string(repository().join(path)).unwrap();
    let (rules, manual) = (
        read("ops/packaging/monitoring/alerts.yml"),
        read("docs/monitoring.md"),
    );
    for kind in ConditionKind::ALL {
        let (name, severity) = (kind.name(), kind.severity().name());
        assert!(
            manual.contains(&format!("| `{name}` | {severity} |")),
            "{name}"
        );
        let mut rules = rules.split("- alert: ");
        let rule = rules.find(|rule| rule.contains(&format!("kind=\"{name}\"")));
        assert!(rule.is_some_and(|rule| rule.contains(severity)), "{name}");
    }
}
