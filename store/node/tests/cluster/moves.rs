//! Clients follow nodes that join, or take over each other's addresses as pods do.

use tidepool_proto::{HostId, HostRun};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_nodes_that_swap_their_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::start(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first.unwrap())]);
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
        // The old socket may close late, or another test may have drawn its port.
        while std::net::UdpSocket::bind(addr).is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        nodes.insert(n, Node::start(config(dir.path(), n, addr)).await.unwrap());
    }
    wait_until_settled(&nodes, 3).await;
    worker.work(&writer, 10).await;
    worker.check(&writer).await;
    assert!(matches!(ask().await, Ok(response::Op::Topology(t)) if t.node == 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn host_learns_of_a_new_node_although_its_leader_stays() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::start(config(dir.path(), 1, free_port())).await;
    let nodes = BTreeMap::from([(1, first.unwrap())]);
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
