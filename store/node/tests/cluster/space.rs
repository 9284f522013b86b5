//! A host that is short of space gets its collection, also after the loss of a node.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn space_is_freed_after_a_collection_that_waited_for_an_election_and_found_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_at_address(config(dir.path(), 1, free_port())).await;
    let mut nodes = BTreeMap::from([(1, first)]);
    for n in 2..=3 {
        nodes.insert(n, join(dir.path(), n, &nodes[&1]).await);
    }
    wait_until_settled(&nodes, 3).await;
    let groups = operator(&nodes[&1]).await.topology().await.unwrap().groups;
    let collector = groups.iter().find(|g| g.group == 0).unwrap().leader;
    let lost = groups
        .iter()
        .find(|g| g.leader != collector)
        .unwrap()
        .leader;
    let lost = nodes.remove(&lost).unwrap();
    let client = host(&nodes).await;
    lost.shutdown().await;
    assert_eq!(client.reclaim_space(true).await.unwrap(), 0);

    let garbage = (0..20).map(|n| chunk(n, 1000)).collect();
    client.put(session(1), garbage).await.unwrap();
    client.end_session(session(1)).await.unwrap();
    assert!(client.reclaim_space(true).await.unwrap() >= 20_000);
    for node in nodes.into_values() {
        node.shutdown().await;
    }
}
