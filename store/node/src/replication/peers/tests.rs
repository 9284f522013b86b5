//! Two nodes over loopback: order, requests, limits and reconnection.

use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quinn::{Endpoint, TokioRuntime};
use tidepool_proto::wire::{MAX_FRAME, PEER_ALPN, SERVER_NAME, split_bodies};
use tidepool_proto::{ChunkName, NodeId};
use tidepool_store_client::{tls_config, transport};
use tidepool_testing::wait_until_async;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::connections::{PeerError, Peers};
use super::push::{IncomingPush, IncomingPushes};
use super::stream::Inbox;
use crate::membership::caller::Caller;
use crate::membership::pki::{Pki, SigningRequest};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

struct Recorder {
    /// It tells this version in the way of a node up to 0.8, and refuses peers of 0.7.
    version: &'static str,
    got: UnboundedSender<(NodeId, Bytes)>,
    refused: AtomicU32,
    pushes: Arc<IncomingPushes>,
}

impl Inbox for Recorder {
    fn admit(&self, _peer: NodeId, version: &str) -> Result<(), String> {
        match version {
            "0.8.0" => Ok(()),
            other => Err(format!("{other} is too old")),
        }
    }

    fn deliver(&self, from: NodeId, messages: Vec<Bytes>) {
        for message in messages {
            let _ = self.got.send((from, message));
        }
    }

    fn answer(
        &self,
        from: NodeId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send + '_>> {
        Box::pin(async move {
            match &*request {
                // An encoded `VersionRequest`.
                [0x1a, 0] => Err(format!(
                    "store node {} does not know this query; upgrade the node",
                    self.version
                )),
                b"no" => Err(format!("not for node {from}")),
                _ => Ok(request),
            }
        })
    }

    fn accept_push(&self, _from: NodeId, head: Bytes) -> Result<Option<IncomingPush>, String> {
        self.pushes.accept(head)
    }

    fn store_push(
        &self,
        from: NodeId,
        push: IncomingPush,
        bodies: Bytes,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            for body in split_bodies(&push.lens, bodies).unwrap() {
                let _ = self.got.send((from, body));
            }
        })
    }

    fn count_refused(&self) {
        self.refused.fetch_add(1, SeqCst);
    }
}

struct TestNode {
    id: NodeId,
    pki: Pki,
    peers: Peers,
    endpoint: Endpoint,
    recorder: Arc<Recorder>,
    got: Mutex<UnboundedReceiver<(NodeId, Bytes)>>,
}

impl TestNode {
    fn start(id: NodeId, pki: Pki) -> Self {
        Self::start_as(id, pki, "0.8.0")
    }

    fn start_as(id: NodeId, pki: Pki, version: &'static str) -> Self {
        let socket = transport::socket(([127, 0, 0, 1], 0).into()).unwrap();
        let server = Some(pki.server_config(true).unwrap());
        let endpoint = Endpoint::new(
            transport::endpoint(),
            server,
            socket,
            Arc::new(TokioRuntime),
        )
        .unwrap();
        let (tx, rx) = unbounded_channel();
        let recorder = Arc::new(Recorder {
            version,
            got: tx,
            refused: AtomicU32::new(0),
            pushes: Arc::default(),
        });
        let mut tls = tls_config(&pki.node_identity(), PEER_ALPN).unwrap();
        tls.transport_config(transport::peer());
        let peers = Peers::new(id, endpoint.clone(), tls, recorder.clone());
        let (accepting, acceptor) = (endpoint.clone(), peers.clone());
        tokio::spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(connection) = incoming.await else {
                        return;
                    };
                    let from = Caller::of(&connection).unwrap().node().unwrap();
                    acceptor.run(from, connection).await;
                });
            }
        });
        Self {
            id,
            pki,
            peers,
            endpoint,
            recorder,
            got: Mutex::new(rx),
        }
    }

    fn id_and_addr(&self) -> (NodeId, std::net::SocketAddr) {
        (self.id, self.endpoint.local_addr().unwrap())
    }

    fn received(&self) -> Vec<(NodeId, Bytes)> {
        let mut got = self.got.lock().unwrap();
        std::iter::from_fn(|| got.try_recv().ok()).collect()
    }
}

/// Creates the certificates of two nodes of one cluster.
fn create_two_pkis(dir: &Path) -> (Pki, Pki) {
    let (a, b) = (dir.join("1"), dir.join("2"));
    let one = Pki::open_or_create(&a, ONE).unwrap();
    let key = Pki::joining_key(&b).unwrap();
    let csr = SigningRequest::read(&SigningRequest::create(&key).unwrap()).unwrap();
    let cert = one.sign_node(&csr, TWO).unwrap();
    Pki::install(&b, one.authority(), &key.serialize_pem(), &cert).unwrap();
    (one, Pki::open(&b, TWO).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_exchange_everything_over_one_connection() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = create_two_pkis(dir.path());
    let (one, two) = (TestNode::start(ONE, one), TestNode::start(TWO, two));
    let all = [one.id_and_addr(), two.id_and_addr()];
    // The nodes are not connected yet, so this message is dropped.
    one.peers
        .send(TWO, Bytes::from_static(b"nobody hears this"));
    assert_eq!(one.peers.dropped_messages(), 1);
    one.peers.set_nodes(&all[1..]);
    two.peers.set_nodes(&all[..1]);
    wait_until_async("a connection", async || {
        one.peers.connected() == [TWO] && two.peers.connected() == [ONE]
    })
    .await;
    for i in 0..1000u32 {
        one.peers
            .send(TWO, Bytes::copy_from_slice(&i.to_le_bytes()));
        two.peers
            .send(ONE, Bytes::copy_from_slice(&i.to_le_bytes()));
    }
    for (node, from) in [(&two, ONE), (&one, TWO)] {
        let mut next = 0u32;
        wait_until_async("all messages", async || {
            for (sender, message) in node.received() {
                assert_eq!((sender, &*message), (from, &next.to_le_bytes()[..]));
                next += 1;
            }
            next == 1000
        })
        .await;
    }
    // Requests, also long and refused ones.
    let long = Bytes::from(vec![7; 8 << 20]);
    assert_eq!(one.peers.request(TWO, long.clone()).await.unwrap(), long);
    let e = two.peers.request(ONE, Bytes::from_static(b"no")).await;
    assert!(
        matches!(&e, Err(PeerError::Refused(ONE, why)) if why == "not for node 2"),
        "{e:?}"
    );
    let e = two.peers.request(NodeId(9), Bytes::new()).await;
    assert!(
        matches!(e, Err(PeerError::NotConnected(NodeId(9)))),
        "{e:?}"
    );
    // Each push arrives once and complete.
    for n in 0..3u8 {
        one.peers
            .push(TWO, ChunkName([n; 32]), &Bytes::from(vec![n; 3 << 20]));
    }
    one.peers.push(NodeId(9), ChunkName([9; 32]), &Bytes::new());
    let mut pushed = Vec::new();
    wait_until_async("all pushes", async || {
        pushed.extend(two.received());
        pushed.len() == 3
    })
    .await;
    pushed.sort();
    for (n, (from, body)) in (0u8..).zip(&pushed) {
        assert_eq!((*from, body), (ONE, &Bytes::from(vec![n; 3 << 20])));
    }
    wait_until_async("room again", async || two.recorder.pushes.is_idle()).await;
    // Node 1 closes the connection, and node 2 dials again.
    one.peers.set_nodes(&[]);
    one.peers.set_nodes(&all[1..]);
    wait_until_async("a new connection", async || {
        two.peers.send(ONE, Bytes::from_static(b"again"));
        one.received().iter().any(|(_, m)| &**m == b"again")
    })
    .await;
    two.peers.close();
    wait_until_async("the end", async || one.peers.connected().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_violation_ends_connection_and_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = create_two_pkis(dir.path());
    let one = TestNode::start(ONE, one);
    let mut tls = tls_config(&two.node_identity(), PEER_ALPN).unwrap();
    tls.transport_config(transport::peer());
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let too_long = ((MAX_FRAME + 1) as u32).to_le_bytes();
    let bad: [&[u8]; 6] = [
        // An unknown kind of stream; a frame, a request and a push head over the limit; an invalid
        // push head; a frame that does not match its lengths.
        &[9],
        &[&[1], &too_long[..]].concat(),
        &[&[2], &too_long[..]].concat(),
        &[&[3], &too_long[..]].concat(),
        &[3, 2, 0, 0, 0, 255, 255],
        &[1, 5, 0, 0, 0, 200, 0, 0, 0, 1],
    ];
    for (i, bytes) in bad.iter().enumerate() {
        let connection = endpoint
            .connect_with(tls.clone(), one.id_and_addr().1, SERVER_NAME)
            .unwrap()
            .await
            .unwrap();
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        connection.closed().await;
        assert_eq!(one.recorder.refused.load(SeqCst), i as u32 + 1);
        assert_eq!(one.received(), []);
    }
    assert_eq!(one.pki.authority().0, two.authority().0);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_peer_is_not_heard_whichever_node_dials() {
    for versions in [["0.7.0", "0.8.0"], ["0.8.0", "0.7.0"]] {
        let dir = tempfile::tempdir().unwrap();
        let (one, two) = create_two_pkis(dir.path());
        let one = TestNode::start_as(ONE, one, versions[0]);
        let two = TestNode::start_as(TWO, two, versions[1]);
        two.peers.set_nodes(&[one.id_and_addr()]);
        let (old, new) = match versions[0] {
            "0.7.0" => (&one, &two),
            _ => (&two, &one),
        };
        // The old node admits the new one, and sends until the new one ends the connection.
        for is_connected in [true, false] {
            wait_until_async("the next state of the connection", async || {
                old.peers.send(new.id, Bytes::from_static(b"vote"));
                assert!(new.peers.connected().is_empty());
                old.peers.connected().contains(&new.id) == is_connected
            })
            .await;
            // No further connection follows.
            one.endpoint.set_server_config(None);
        }
        assert_eq!(new.received(), []);
        two.peers.close();
    }
}
