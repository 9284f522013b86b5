//! Invalid certificates, frames and requests are refused and counted, and do not disturb others.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tidepool_proto::wire::{self, MAX_FRAME, Response, response};
use tidepool_proto::{DomainId, ErrorKind, wire::ALPN};
use tidepool_store_client::{
    Client, ClientConfig, ClientError, ClientIdentity, frame, tls_config, transport,
};
use tidepool_store_node::{Node, Role};

use crate::common::{self, chunk, client, fast, session, start, start_at_address};

async fn expect_refusal(cfg: ClientConfig) -> ClientError {
    match Client::connect(cfg).await {
        Ok(_) => panic!("the store let a stranger in"),
        Err(e) => e,
    }
}

/// Opens a bare QUIC connection, with or without a certificate.
async fn raw(
    addr: SocketAddr,
    identity: &ClientIdentity,
    cert: bool,
    alpn: &[u8],
) -> Result<(Endpoint, Connection), String> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(identity.ca.as_bytes()).unwrap())
        .unwrap();
    let provider = tidepool_basics::tls::crypto_provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = if cert {
        let chain = vec![CertificateDer::from_pem_slice(identity.cert.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
        builder.with_client_auth_cert(chain, key).unwrap()
    } else {
        builder.with_no_client_auth()
    };
    tls.alpn_protocols = vec![alpn.to_vec()];
    let quic = QuicClientConfig::try_from(tls).unwrap();
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let connection = endpoint
        .connect_with(
            quinn::ClientConfig::new(Arc::new(quic)),
            addr,
            "tidepool-store",
        )
        .unwrap()
        .await
        .map_err(|e| e.to_string())?;
    Ok((endpoint, connection))
}

async fn read_error(mut recv: RecvStream) -> response::Error {
    let bytes = frame::read(&mut recv).await.unwrap();
    match wire::decode::<Response>(bytes).unwrap().op {
        Some(response::Op::Error(e)) => e,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_without_valid_certificate_is_refused() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = start(dir.path()).await;
    let stranger = start(other.path()).await;
    let addr = node.local_addr();

    // Client and server belong to different clusters.
    let e = expect_refusal(fast(addr, stranger.client_identity())).await;
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    // The client trusts the right authority, but has a certificate of another one.
    let mixed = ClientIdentity {
        ca: node.client_identity().ca,
        ..stranger.client_identity()
    };
    let e = expect_refusal(fast(addr, mixed)).await;
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    // The client expects another server name.
    let e = expect_refusal(ClientConfig {
        server_name: "elsewhere".into(),
        ..fast(addr, node.client_identity())
    })
    .await;
    assert_eq!(e.kind(), ErrorKind::Denied, "{e}");
    // Without a certificate, the handshake may succeed for the client, but the node then hangs up.
    if let Ok((_endpoint, connection)) = raw(addr, &node.client_identity(), false, ALPN).await {
        let why = connection.closed().await;
        assert!(why.to_string().contains("certificate"), "{why}");
    }
    // An unknown protocol.
    let e = raw(addr, &node.client_identity(), true, b"tidepool/99").await;
    assert!(e.is_err());

    assert!(node.stats().refused >= 4, "{:?}", node.stats());
    client(&node)
        .await
        .put(session(1), vec![chunk(1, 100)])
        .await
        .unwrap();
    node.shutdown().await;
    stranger.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_frame_does_not_disturb_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = client(&node).await;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for i in 0..2000u64 {
        let junk = common::noise(i, 1 + (i as usize * 37) % 1400);
        socket.send_to(&junk, node.local_addr()).unwrap();
    }
    let bodies: Vec<_> = (0..50).map(|i| chunk(i, 5000)).collect();
    client.put(session(1), bodies.clone()).await.unwrap();

    let (_endpoint, connection) = raw(node.local_addr(), &node.client_identity(), true, ALPN)
        .await
        .unwrap();
    let send = |bytes: Vec<u8>| {
        let connection = connection.clone();
        async move {
            let (mut send, recv): (SendStream, RecvStream) = connection.open_bi().await.unwrap();
            let _ = send.write_all(&bytes).await;
            let _ = send.finish();
            read_error(recv).await
        }
    };
    let before = node.stats().refused;
    let invalid = wire::kind_code(ErrorKind::Invalid);
    // Frames that end inside their length and inside their body.
    for bytes in [vec![1], vec![100, 0, 0, 0, 1, 2, 3]] {
        let e = send(bytes).await;
        assert_eq!(e.kind, invalid);
        assert!(e.text.contains("ended inside a frame"), "{}", e.text);
    }
    // A frame over the limit is refused before its body is read.
    let e = send((MAX_FRAME as u32 + 1).to_le_bytes().to_vec()).await;
    assert!(
        e.kind == invalid && e.text.contains("over the bound"),
        "{}",
        e.text
    );
    // Invalid bytes, and an unknown request.
    let mut junk = 64u32.to_le_bytes().to_vec();
    junk.extend(common::noise(1, 64));
    assert_eq!(send(junk).await.kind, invalid);
    assert_eq!(send(0u32.to_le_bytes().to_vec()).await.kind, invalid);
    assert!(node.stats().refused >= before + 4, "{:?}", node.stats());

    let names: Vec<_> = bodies.iter().map(|(n, _)| *n).collect();
    assert_eq!(client.get(&names).await.unwrap().len(), 50);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_is_refused_alone() {
    use bytes::Bytes;
    use wire::request::{self, Op};
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (_endpoint, connection) = raw(node.local_addr(), &node.client_identity(), true, ALPN)
        .await
        .unwrap();
    let id = Bytes::from_static(&[1; 16]);
    let short = Bytes::from_static(&[1; 15]);
    let (name, body) = chunk(1, 10);
    let name = Bytes::copy_from_slice(&name.0);
    let len = Bytes::copy_from_slice(&(body.len() as u32).to_le_bytes());
    let put = |names: &Bytes, lens: &Bytes, bodies: Bytes| {
        Op::Put(request::Put {
            session: id.clone(),
            ttl_ms: 1,
            names: names.clone(),
            lens: lens.clone(),
            bodies,
            follows_splits: true,
        })
    };
    let mut flipped = body.to_vec();
    flipped[9] ^= 1;
    let wrong = [
        Op::Pin(request::Pin {
            session: short.clone(),
            ttl_ms: 1,
            names: name.clone(),
            follows_splits: true,
        }),
        Op::Pin(request::Pin {
            session: id.clone(),
            ttl_ms: 1,
            names: name.slice(1..),
            follows_splits: true,
        }),
        Op::Pin(request::Pin {
            session: id.clone(),
            ttl_ms: 1,
            names: vec![0; 32 * 8193].into(),
            follows_splits: true,
        }),
        put(&name, &len, body.slice(1..)),
        put(&name, &len.slice(1..), body.clone()),
        put(&Bytes::new(), &len, body.clone()),
        put(&name, &len, flipped.into()),
        Op::Get(request::Get {
            names: name.slice(2..),
            verify: false,
        }),
        Op::EndSession(request::EndSession {
            session: short.clone(),
            names: Bytes::new(),
        }),
        Op::AcquireSandbox(request::AcquireSandbox {
            id: short.clone(),
            token: id.clone(),
            assignment: 0,
        }),
        Op::CreateSandbox(request::CreateSandbox {
            id: id.clone(),
            name: String::new(),
            meta: Bytes::new(),
        }),
        Op::CreateSandbox(request::CreateSandbox {
            id: id.clone(),
            name: "x".repeat(257),
            meta: Bytes::new(),
        }),
        Op::Sandboxes(request::After {
            after: Bytes::from_static(&[9; 20]),
        }),
        Op::Sandboxes(request::After {
            after: Bytes::from_static(&[9; 2]),
        }),
        Op::Commit(request::Commit {
            sandbox: id.clone(),
            ..Default::default()
        }),
    ];
    for op in wrong {
        let what = format!("{op:?}");
        let (mut send, recv) = connection.open_bi().await.unwrap();
        send.write_all(&wire::frame(&wire::Request::from(op)).unwrap())
            .await
            .unwrap();
        send.finish().unwrap();
        let e = read_error(recv).await;
        assert_eq!(
            wire::kind_from_code(e.kind),
            ErrorKind::Invalid,
            "{what:.200}: {}",
            e.text
        );
        assert!(!e.again);
    }
    assert_eq!(node.stats().chunks, 0);
    node.shutdown().await;
}

/// Announces the longest requests on all streams of a connection, and sends nothing more.
async fn announce_requests(node: &Node, identity: &ClientIdentity) -> (Endpoint, Vec<SendStream>) {
    let connected = raw(node.local_addr(), identity, true, ALPN).await;
    let (endpoint, connection) = connected.unwrap();
    let mut streams = Vec::new();
    for _ in 0..transport::MAX_STREAMS {
        let (mut send, _) = connection.open_bi().await.unwrap();
        let len = (MAX_FRAME as u32).to_le_bytes();
        send.write_all(&len).await.unwrap();
        streams.push(send);
    }
    // A round trip on a later connection gives the node time to read the announcements.
    client(node).await.status().await.unwrap();
    (endpoint, streams)
}

#[tokio::test(flavor = "multi_thread")]
async fn announced_requests_take_no_memory_from_others() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let mut silent = Vec::new();
    let host = Role::Host(DomainId::default());
    for role in [Role::Join, host.clone(), host, Role::Operator] {
        let identity = node.issue(role, Duration::from_secs(600)).unwrap();
        silent.push(announce_requests(&node, &identity).await);
    }
    let bodies: Vec<_> = (0..8).map(|i| chunk(i, 1 << 20)).collect();
    let put = client(&node).await.put(session(1), bodies).await.unwrap();
    assert_eq!(put.stored, 8);
    node.shutdown().await;
}

/// Captures the first handshake packet of `count` clients. Returns them and the capturing socket.
fn first_packets(identity: &ClientIdentity, count: usize) -> (UdpSocket, Vec<Vec<u8>>) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let tls = tls_config(identity, ALPN).unwrap();
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let addr = socket.local_addr().unwrap();
    // Keep the clients until the end: a dropped client sends a closing packet.
    let mut clients = Vec::new();
    let mut packets = BTreeMap::new();
    let mut buffer = [0; 2048];
    while packets.len() < count {
        if clients.len() == packets.len() {
            let connecting = endpoint.connect_with(tls.clone(), addr, "tidepool-store");
            clients.push(connecting.unwrap());
        }
        let len = socket.recv(&mut buffer).unwrap();
        // Repeated packets share the connection id. In QUIC's long header, byte 5 is its length.
        let id = buffer[6..][..usize::from(buffer[5])].to_vec();
        packets.entry(id).or_insert_with(|| buffer[..len].to_vec());
    }
    (socket, packets.into_values().collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_handshakes_keep_no_client_out() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let (socket, packets) = first_packets(&node.client_identity(), 1100);
    let began = Instant::now();
    for packet in packets {
        socket.send_to(&packet, node.local_addr()).unwrap();
        tokio::time::sleep(Duration::from_micros(200)).await;
    }
    client(&node).await.status().await.unwrap();
    let refused = node.stats().refused;
    // On a slow machine the first handshakes may have timed out, which counts as a refusal.
    let may_have_timed_out = began.elapsed() > Duration::from_secs(5);
    assert!(refused == 0 || may_have_timed_out, "{refused}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_reconnects_to_restarted_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let addr = node.local_addr();
    let client = client(&node).await;
    client.put(session(1), vec![chunk(1, 100)]).await.unwrap();
    node.shutdown().await;
    let later = {
        let client = client.clone();
        tokio::spawn(async move { client.get(&[chunk(1, 100).0]).await })
    };
    tokio::time::sleep(Duration::from_millis(50)).await;
    let node = start_at_address(tidepool_store_node::NodeConfig {
        listen: addr,
        ..tidepool_store_node::NodeConfig::embedded(dir.path())
    })
    .await;
    assert_eq!(later.await.unwrap().unwrap(), [chunk(1, 100).1]);
    node.shutdown().await;
}
