//! Hosts with leases: the sandboxes of a silent host go to another one.

use std::time::Duration;

use tidepool_proto::hosts::{
    Assignment, Host, HostProfile, HostState, Lease, RegisterHost, RenewLease,
};
use tidepool_proto::needs::OWN_SIZE;
use tidepool_proto::placement::HostLoad;
use tidepool_proto::release::VERSION;
use tidepool_proto::wire::request::Op;
use tidepool_proto::{ErrorKind, HostId, HostRun};
use tidepool_store_client::Client;

use crate::common::{self, client, sandbox_id, start};

const RENEWAL: Duration = Duration::from_millis(300);

fn host(id: u8, run: u8) -> Host {
    Host {
        id: vec![id; 16].into(),
        run: vec![run; 16].into(),
        name: format!("host-{id}"),
        addr: format!("10.0.0.{id}:7481"),
        ..Host::default()
    }
}

/// Renews the lease of `host(id, id)`. Passing 0 as the last seen list asks for all assignments.
async fn renew(client: &Client, id: u8) -> Lease {
    let load = Some(HostLoad::default());
    let lease = client.renew_with_load(HostId([id; 16]), HostRun([id; 16]), 0, load);
    lease.await.unwrap()
}

/// Renews the lease of a host until the store gives it a sandbox.
async fn wait_for_assignment(client: &Client, id: u8) -> Assignment {
    loop {
        if let Some(assignment) = renew(client, id).await.assignments.pop()
            && assignment.holder == vec![id; 16]
        {
            return assignment;
        }
        tokio::time::sleep(RENEWAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_of_a_silent_host_goes_to_another_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = client(&node).await;
    for id in [1, 2] {
        client.register_host(host(id, id)).await.unwrap();
    }
    let sandbox = sandbox_id(9);
    let assign = |host: u8| client.assign_sandbox(sandbox, HostId([host; 16]), "created", true);
    assign(1).await.unwrap();
    assert_eq!(assign(2).await.unwrap_err().kind(), ErrorKind::Conflict);

    // Host 1 falls silent.
    let given = wait_for_assignment(&client, 2).await;
    assert!(given.wanted && given.leaving.is_empty(), "{given:?}");
    assert_eq!(given.reason, "host host-1 is lost");
    let late = client.renew_lease(HostId([1; 16]), HostRun([1; 16]), 0);
    assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Fenced);
    // This run of the host's daemon is fenced for good. A new run registers without the sandbox.
    let again = client.register_host(host(1, 1)).await;
    assert_eq!(again.unwrap_err().kind(), ErrorKind::Fenced);
    let lease = client.register_host(host(1, 3)).await.unwrap();
    assert_eq!(lease.assignments, []);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_of_a_draining_host_waits_until_the_host_has_left_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    for id in [1, 2] {
        client.register_host(host(id, id)).await.unwrap();
    }
    let sandbox = sandbox_id(9);
    let old = HostId([1; 16]);
    let created = client.assign_sandbox(sandbox, old, "created", true).await;
    let created = created.unwrap().assignment.unwrap();
    operator
        .change_host(old, HostState::Draining)
        .await
        .unwrap();

    // The draining host learns of its drain, and gives the sandbox away itself.
    assert!(renew(&client, 1).await.is_draining);
    let moved = client.reassign_sandbox(&created, vec![2; 16].into(), "drained");
    moved.await.unwrap();
    let given = wait_for_assignment(&client, 2).await;
    assert_eq!(given.leaving, vec![1; 16]);
    let seen_by_old = renew(&client, 1).await.assignments;
    assert_eq!(seen_by_old, std::slice::from_ref(&given));
    client
        .leave_sandbox(old, &given, true, "moved")
        .await
        .unwrap();
    assert_eq!(renew(&client, 1).await.assignments, []);
    let free = wait_for_assignment(&client, 2).await;
    assert!(free.leaving.is_empty(), "{free:?}");

    // An unchanged list is not sent again.
    let lease = renew(&client, 2).await;
    let same = client.renew_lease(HostId([2; 16]), HostRun([2; 16]), lease.list);
    assert_eq!(same.await.unwrap().assignments, []);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn live_host_is_removed_only_after_its_sandbox_has_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (client, operator) = (client(&node).await, common::operator(&node).await);
    let id = HostId([1; 16]);
    client.register_host(host(1, 1)).await.unwrap();
    let assigned = client.assign_sandbox(sandbox_id(9), id, "created", true);
    let assignment = assigned.await.unwrap().assignment.unwrap();

    let refused = operator.change_host(id, HostState::Removed).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    let stopped = client.leave_sandbox(id, &assignment, false, "stopped");
    stopped.await.unwrap();
    operator.change_host(id, HostState::Removed).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watching_host_expects_the_sandbox_of_a_silent_one_and_then_learns_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = client(&node).await;
    let (watcher, sandbox) = (HostId([2; 16]), sandbox_id(9));
    let unknown = client.watch_assignments(watcher, 0).await;
    assert_eq!(unknown.unwrap_err().kind(), ErrorKind::NotFound);
    client.register_host(host(1, 1)).await.unwrap();
    let assigned = client.assign_sandbox(sandbox, HostId([1; 16]), "created", true);
    assigned.await.unwrap();
    let seen = client.register_host(host(2, 2)).await.unwrap().list;
    let watch = async {
        let mut expected = Vec::new();
        loop {
            let news = client.watch_assignments(watcher, seen).await.unwrap();
            expected.extend(news.expected);
            if news.list != seen {
                return expected;
            }
        }
    };
    let (expected, given) = tokio::join!(watch, wait_for_assignment(&client, 2));
    assert_eq!(expected, [given.sandbox]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_before_0_8_gets_no_lease_and_is_told_to_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = client(&node).await;
    let register = |id: u8, feature: &str| {
        let profile = Some(HostProfile {
            features: vec![feature.into()],
            ..HostProfile::default()
        });
        client.call(Op::RegisterHost(RegisterHost {
            host: Some(Host {
                profile,
                ..host(id, id)
            }),
            version: String::new(),
        }))
    };
    let renew_without_version = |id: u8| {
        client.call(Op::RenewLease(RenewLease {
            host: vec![id; 16].into(),
            run: vec![id; 16].into(),
            ..RenewLease::default()
        }))
    };
    let refusal = register(1, "tidepool.reservations").await.unwrap_err();
    let text = format!(
        "host host-1 runs a release before 0.8, and the store runs {VERSION}, which needs 0.8 or \
         newer; upgrade the host"
    );
    assert_eq!(refusal.kind(), ErrorKind::Conflict);
    assert_eq!(refusal.to_string(), text);
    assert_eq!(client.hosts().await.unwrap(), []);

    register(2, OWN_SIZE).await.unwrap();
    renew_without_version(2).await.unwrap();

    // This record has no features, like one from an old store. Only a new daemon renews it.
    client.register_host(host(3, 3)).await.unwrap();
    let refusal = renew_without_version(3).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Fenced);
    renew(&client, 3).await;
    node.shutdown().await;
}
