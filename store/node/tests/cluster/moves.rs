//! Clients follow nodes that join, or take over each other's addresses as pods do.

use tidepool_proto::{HostId, HostRun};

use super::*;
use crate::common::copy_dir;

#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_nodes_that_swap_their_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    for n in [2, 3] {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    let (writer, asker) = (host(&nodes).await, host(&nodes).await);
    let mut worker = Worker::new(&writer, 1).await;
    worker.work(&writer, 5).await;
    let ask = || asker.call_node(NodeId(2), request::Op::Topology(TopologyRequest {}));
    ask().await.unwrap();

    let [second, third] = [2, 3].map(|n| nodes[&n].local_addr());
    for n in [2, 3] {
        nodes.remove(&n).unwrap().shutdown().await;
    }
    for (n, addr) in [(2, third), (3, second)] {
        nodes.insert(n, start_at_address(config(dir.path(), n, addr)).await);
    }
    wait_until_settled(&nodes, 3).await;
    worker.work(&writer, 10).await;
    worker.check(&writer).await;
    assert!(matches!(ask().await, Ok(response::Op::Topology(t)) if t.node == 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn host_learns_of_a_new_node_although_its_leader_stays() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let nodes = BTreeMap::from([(1, first)]);
    let client = host(&nodes).await;
    let token = operator(&nodes[&1]).await.issue_token(HOUR, 1).await;
    // It never starts, so it leads nothing.
    let second = config(dir.path(), 2, free_port());
    Node::join(&second, &token.unwrap()).await.unwrap();
    assert_eq!(client.count_known_nodes(), 1);

    let began = Instant::now();
    while client.count_known_nodes() < 2 {
        let renewal = client.renew_lease(HostId([1; 16]), HostRun([1; 16]), 0);
        assert_eq!(renewal.await.unwrap_err().kind(), ErrorKind::Fenced);
        assert!(began.elapsed() < TIMEOUT, "the map stays outdated");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_node_starts_only_if_its_original_is_gone() {
    let (dir, image) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    for n in [2, 3] {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    let original = config(dir.path(), 3, nodes[&3].local_addr());
    nodes.remove(&3).unwrap().shutdown().await;
    let clone = config(image.path(), 3, free_port());
    copy_dir(&original.data_dir, &clone.data_dir);
    let running = start_at_address(original.clone()).await;

    let refusal = Node::start(clone.clone()).await.unwrap_err().to_string();
    assert!(
        refusal.contains("copy of the directory of store node 3"),
        "{refusal}"
    );
    running.shutdown().await;
    // The original may have acknowledged entries since, and a node that lacks such entries stops.
    std::fs::remove_dir_all(&clone.data_dir).unwrap();
    copy_dir(&original.data_dir, &clone.data_dir);
    nodes.insert(3, start_at_address(clone).await);
    wait_until_settled(&nodes, 3).await;

    // The two have changed places, which only the lists of the others show.
    let refusal = Node::start(original).await.unwrap_err().to_string();
    assert!(refusal.contains("which runs at"), "{refusal}");
}
