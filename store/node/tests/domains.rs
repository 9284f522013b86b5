//! Domains: a host neither sees nor changes the sandboxes, images and hosts of others.

mod events;

use std::slice;

use bytes::Bytes;
use tidepool_proto::hosts::{Host, HostState};
use tidepool_proto::wire::request;
use tidepool_proto::{Epoch, ErrorKind, GcRound, HostId, HostRun, SandboxId, TurnNo};
use tidepool_store_client::{Client, ClientError};
use tidepool_store_node::{Node, Role};

use crate::common::{DAY, commit, connect, operator, sandbox_id, start};

const SANDBOX: SandboxId = SandboxId([1; 16]);

/// Connects a host of a domain.
async fn host_in(node: &Node, domain: &str) -> Client {
    let role = Role::Host(domain.parse().unwrap());
    connect(node.local_addr(), node.issue(role, DAY).unwrap()).await
}

fn kind<T: std::fmt::Debug>(result: Result<T, ClientError>) -> ErrorKind {
    result.unwrap_err().kind()
}

#[tokio::test(flavor = "multi_thread")]
async fn host_neither_reads_nor_changes_sandboxes_and_images_of_another_domain() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (owner, stranger) = (host_in(&node, "a").await, host_in(&node, "b").await);
    owner
        .create_sandbox(SANDBOX, "web", b"meta".to_vec())
        .await
        .unwrap();
    let first = commit(SANDBOX, Epoch(1), 1);
    let (checkpoint, _) = first.manifest.clone().unwrap();
    owner.commit(first).await.unwrap();
    let image = b"record".to_vec();
    let put = |client: Client, record: Vec<u8>| async move {
        client.put_image("image", record, &[], GcRound::NONE).await
    };
    put(owner.clone(), image.clone()).await.unwrap();
    let operator = operator(&node).await;
    operator
        .keep_checkpoint(SANDBOX, checkpoint, true)
        .await
        .unwrap();
    let before = owner.sandbox(SANDBOX).await.unwrap().unwrap();

    // Reads find nothing.
    assert_eq!(stranger.sandbox(SANDBOX).await.unwrap(), None);
    assert_eq!(stranger.sandboxes().await.unwrap(), []);
    assert_eq!(
        kind(stranger.manifest(SANDBOX, checkpoint).await),
        ErrorKind::NotFound
    );
    assert_eq!(stranger.manifests(SANDBOX).await.unwrap(), []);
    let turns = stranger.turns(SANDBOX, TurnNo(0), 9).await.unwrap();
    assert!(turns.is_empty());
    let turn = stranger.turn_by_key(SANDBOX, "key-1").await.unwrap();
    assert_eq!(turn, None);
    let turn = stranger.turn_by_number(SANDBOX, TurnNo(1)).await.unwrap();
    assert_eq!(turn, None);
    assert_eq!(stranger.kept(SANDBOX).await.unwrap(), []);
    assert_eq!(stranger.image("image").await.unwrap(), None);
    assert_eq!(stranger.images().await.unwrap(), []);

    // Writes fail as for an unknown id.
    let update = request::Op::UpdateSandboxMeta(request::UpdateSandboxMeta {
        id: Bytes::copy_from_slice(&SANDBOX.0),
        epoch: 1,
        version: 1,
        meta: Bytes::from_static(b"other"),
    });
    for refused in [
        kind(stranger.acquire_sandbox(SANDBOX, 0).await),
        kind(stranger.call(update).await),
        kind(stranger.commit(commit(SANDBOX, Epoch(1), 2)).await),
        kind(stranger.remove_sandbox(SANDBOX, Epoch(1)).await),
        kind(stranger.remove_image("image").await),
    ] {
        assert_eq!(refused, ErrorKind::NotFound);
    }
    // A name or an id that one domain uses is refused in every other domain.
    for refused in [
        kind(stranger.create_sandbox(SANDBOX, "web", vec![]).await),
        kind(stranger.create_sandbox(SANDBOX, "other", vec![]).await),
        kind(stranger.create_sandbox(sandbox_id(2), "web", vec![]).await),
        kind(put(stranger.clone(), image.clone()).await),
    ] {
        assert_eq!(refused, ErrorKind::Conflict);
    }

    // The owner and the operator still see everything unchanged.
    for client in [&owner, &operator] {
        assert_eq!(client.sandboxes().await.unwrap(), slice::from_ref(&before));
        assert_eq!(client.turns(SANDBOX, TurnNo(0), 9).await.unwrap().len(), 1);
        assert_eq!(client.image("image").await.unwrap(), Some(image.clone()));
    }
    owner.commit(commit(SANDBOX, Epoch(1), 2)).await.unwrap();
    operator.remove_sandbox(SANDBOX, Epoch(1)).await.unwrap();
    operator.remove_image("image").await.unwrap();
    node.shutdown().await;
}

fn host_record(id: u8) -> Host {
    Host {
        id: vec![id; 16].into(),
        run: vec![id; 16].into(),
        name: format!("host-{id}"),
        addr: format!("10.0.0.{id}:7481"),
        ..Host::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_neither_takes_sandboxes_nor_leases_of_another_domain() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (owner, stranger) = (host_in(&node, "a").await, host_in(&node, "b").await);
    let (own, strange) = (HostId([1; 16]), HostId([2; 16]));
    owner.register_host(host_record(1)).await.unwrap();
    stranger.register_host(host_record(2)).await.unwrap();
    owner.create_sandbox(SANDBOX, "web", vec![]).await.unwrap();

    // The sandbox has no assignment yet.
    let taken = stranger.assign_sandbox(SANDBOX, strange, "mine", false);
    assert_eq!(kind(taken.await), ErrorKind::NotFound);
    let info = owner.assign_sandbox(SANDBOX, own, "created", true).await;
    let assignment = info.unwrap().assignment.unwrap();
    let taken = stranger.assign_sandbox(SANDBOX, strange, "mine", false);
    assert_eq!(kind(taken.await), ErrorKind::NotFound);
    // An operator cannot move it out of its domain either.
    let operator = operator(&node).await;
    let moved = operator.assign_sandbox(SANDBOX, strange, "moved", false);
    assert_eq!(kind(moved.await), ErrorKind::NotFound);
    // The stranger's calls succeed and change nothing, as for a sandbox without an assignment.
    let left = stranger.leave_sandbox(own, &assignment, false, "gone");
    left.await.unwrap();
    stranger.forget_sandbox(own, &assignment).await.unwrap();
    assert_eq!(stranger.assignment(SANDBOX).await.unwrap().assignment, None);

    let hosts = stranger.hosts().await.unwrap();
    assert!(hosts.len() == 1 && hosts[0].name == "host-2", "{hosts:?}");
    let renewed = stranger.renew_lease(own, HostRun(own.0), 0).await;
    assert_eq!(kind(renewed), ErrorKind::Fenced);
    let registered = stranger.register_host(host_record(1)).await;
    assert_eq!(kind(registered), ErrorKind::Conflict);
    for state in [HostState::Draining, HostState::Removed] {
        let changed = stranger.change_host(own, state).await;
        assert_eq!(kind(changed), ErrorKind::NotFound);
        stranger.change_host(strange, state).await.unwrap();
    }

    let lease = owner.renew_lease(own, HostRun(own.0), 0).await.unwrap();
    assert_eq!(lease.assignments, [assignment]);
    node.shutdown().await;
}
