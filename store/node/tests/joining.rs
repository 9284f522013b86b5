//! Certificates, the permissions of roles, join tokens, and joining.

use std::time::Duration;

use tidepool_proto::cluster::{FeaturesRequest, Join, NodeState};
use tidepool_proto::features::{FEATURES, LAST_USE};
use tidepool_proto::release::VERSION;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{DomainId, ErrorKind, NodeId};
use tidepool_store_client::{Client, ClientConfig};
use tidepool_store_node::{Node, NodeConfig, Role, Token};
use tidepool_testing::wait_until_async;

use crate::common::{chunk, client, fast, operator, session, start};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn role_is_limited_to_its_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let host = client(&node).await;
    let operator = operator(&node).await;
    host.put(session(1), vec![chunk(1, 100)]).await.unwrap();
    let before = node.stats().refused;
    let e = operator
        .put(session(2), vec![chunk(2, 100)])
        .await
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    let e = host.issue_token(HOUR, 1).await.unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    let e = host
        .change_node(NodeId(1), NodeState::Draining, false)
        .await
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    assert_eq!(node.stats().refused, before + 3);
    // Both roles may read.
    assert_eq!(operator.get(&[chunk(1, 100).0]).await.unwrap().len(), 1);
    assert_eq!(operator.sandboxes().await.unwrap(), []);
    // The only active node cannot be removed.
    let e = operator
        .change_node(NodeId(1), NodeState::Removed, true)
        .await
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Conflict, "{e}");
    assert!(operator.issue_token(HOUR, 0).await.is_err());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let identity = node
        .issue(Role::Host(DomainId::default()), Duration::from_secs(1))
        .unwrap();
    // Certificates expire at a full second.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let before = node.stats().refused;
    let e = Client::connect(fast(node.local_addr(), identity))
        .await
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    assert!(e.to_string().to_lowercase().contains("expired"), "{e}");
    // The client can see the refusal before the node has counted it.
    let counted = async {
        while node.stats().refused == before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let counted = tokio::time::timeout(Duration::from_secs(60), counted);
    counted.await.expect("the refusal is counted");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_for_one_node_admits_one_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir.path().join("1")).await;
    let operator_one = operator(&node).await;
    let token = operator_one.issue_token(HOUR, 1).await.unwrap();
    let config = |name: &str, port: u16| NodeConfig {
        listen: ([127, 0, 0, 1], port).into(),
        zone: "b".into(),
        ..NodeConfig::embedded(dir.path().join(name))
    };
    let two = config("2", 2);
    assert_eq!(Node::join(&two, &token).await.unwrap(), NodeId(2));
    // A repeated join gives the same node.
    assert_eq!(Node::join(&two, &token).await.unwrap(), NodeId(2));
    let known = operator_one.topology().await.unwrap();
    let nodes: Vec<_> = known
        .nodes
        .iter()
        .map(|n| (n.id, n.zone.as_str()))
        .collect();
    assert_eq!(nodes, [(1, ""), (2, "b")]);
    // A second node cannot use the token.
    let e = Node::join(&config("3", 3), &token).await.unwrap_err();
    assert!(e.to_string().contains("used up"), "{e}");
    // The directory of an unfinished join does not become a new cluster.
    let e = Node::start(config("3", 0)).await.unwrap_err();
    assert!(e.to_string().contains("join again"), "{e}");
    let token = operator_one.issue_token(HOUR, 1).await.unwrap();
    assert_eq!(
        Node::join(&config("3", 3), &token).await.unwrap(),
        NodeId(3)
    );
    // Refuse an address in use, and another cluster's token on a member's directory.
    let token = operator_one.issue_token(HOUR, 2).await.unwrap();
    let e = Node::join(&config("4", 3), &token).await.unwrap_err();
    assert!(e.to_string().contains("belongs to node 3"), "{e}");
    let other = start(&dir.path().join("other")).await;
    let foreign = operator(&other).await.issue_token(HOUR, 1).await.unwrap();
    let e = Node::join(&two, &foreign).await.unwrap_err();
    assert!(e.to_string().contains("another cluster"), "{e}");
    for junk in ["", "tpj1.AAAA", "hello"] {
        assert!(Node::join(&config("5", 5), junk).await.is_err());
    }
    node.shutdown().await;
    other.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_before_0_8_cannot_join_and_is_told_to_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let token = operator(&node).await.issue_token(HOUR, 1).await.unwrap();
    let identity = Token::decode(&token).unwrap().identity;
    let joiner = Client::new(fast(node.local_addr(), identity)).unwrap();
    let join = |features: String| {
        joiner.call(request::Op::Join(Join {
            features,
            ..Join::default()
        }))
    };
    let of_0_8 = FEATURES.join(",");
    let refusal = join(of_0_8.replace(LAST_USE, "")).await.unwrap_err();
    let text = format!(
        "the new store node runs a release before 0.8, and the cluster runs {VERSION}, which \
         needs 0.8 or newer; upgrade this machine before it joins"
    );
    assert_eq!(refusal.to_string(), text);
    // A node of 0.8 gets as far as its missing signing request.
    assert_eq!(join(of_0_8).await.unwrap_err().kind(), ErrorKind::Invalid);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_with_few_agreed_features_comes_to_tell_all_that_0_8_asks_for() {
    let dir = tempfile::tempdir().unwrap();
    Node::init(&NodeConfig::embedded(dir.path())).unwrap();
    std::fs::write(dir.path().join("features.json"), r#"["certificates"]"#).unwrap();
    let node = start(dir.path()).await;
    let host = client(&node).await;
    let of_0_8 = "absences certificates events expiry idle-expiry import last-use lasting-drains \
                  mending moving-tags needs reservations rows splits team-rules";
    wait_until_async("all features are agreed", async || {
        let answer = host.call(request::Op::Features(FeaturesRequest {})).await;
        let response::Op::Features(features) = answer.unwrap() else {
            panic!("the answer has no features");
        };
        (of_0_8.split(' ').map(String::from))
            .all(|name| features.known.contains(&name) && features.agreed.contains(&name))
    })
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_for_revocations_is_an_error_and_no_empty_list() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let host = Client::new(ClientConfig {
        server_name: "not a name".into(),
        ..fast(node.local_addr(), node.client_identity())
    });
    let error = host.unwrap().revocations(0).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    node.shutdown().await;
}
