//! A drain never removes the last good copy of a chunk.

use tidepool_testing::wait_until_async;

use super::*;
use crate::scrub::flip_bit;

#[tokio::test(flavor = "multi_thread")]
async fn drained_node_hands_over_a_body_that_has_rotted_on_the_node_that_stays() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    let mut worker = Worker::new(&host(&nodes).await, 1).await;
    worker.work(&host(&nodes).await, 5).await;
    for n in 2..=3 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    for (turn, stays_whole) in [(2, 2), (4, 3)] {
        for n in (1..=3).filter(|n| *n != stays_whole) {
            flip_bit(
                &dir.path().join(format!("node{n}")),
                &worker.chunks(turn)[0].1,
            );
        }
    }

    let admin = operator(&nodes[&1]).await;
    for node in [3, 2].map(NodeId) {
        let change = async |state| admin.change_node(node, state, false).await;
        change(NodeState::Draining).await.unwrap();
        let is_removed = async || change(NodeState::Removed).await.is_ok();
        wait_until_async("the node is empty", is_removed).await;
        nodes.remove(&node.0).unwrap().shutdown().await;
    }
    worker.check(&host(&nodes).await).await;
    nodes.remove(&1).unwrap().shutdown().await;
}
