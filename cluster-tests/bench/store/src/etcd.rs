//! An etcd cluster, and a minimal client of its gRPC interface. `replicated.rs` compares the store
//! with it.
//!
//! The client makes unary calls over HTTP/2 without TLS; the messages follow etcd's `rpc.proto`.
//! All clients talk to the leader, so that etcd never has to forward a request.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;
use tokio::net::TcpStream;

use crate::process::Process;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a member may take to tell its state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of etcd's database. A negative value means no limit; the default is 2 GiB.
const QUOTA_BYTES: &str = "-1";
/// The compression flag and the length before each message.
const GRPC_HEADER_LEN: usize = 5;

pub(crate) struct Etcd {
    pub(crate) nodes: Vec<Process>,
    leader: SocketAddr,
}

/// A member of the cluster that is to be started.
struct Member {
    name: String,
    peer_addr: SocketAddr,
    client_addr: SocketAddr,
    log: PathBuf,
}

fn find_free_port() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

impl Etcd {
    /// Starts `count` members below `dir` and waits for a leader.
    pub(crate) async fn start(binary: &Path, dir: &Path, count: usize) -> Result<Self> {
        let mut members = Vec::new();
        for i in 0..count {
            let name = format!("etcd-{i}");
            members.push(Member {
                peer_addr: find_free_port()?,
                client_addr: find_free_port()?,
                log: dir.join(format!("{name}.log")),
                name,
            });
        }
        let all: Vec<String> = members
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.peer_addr))
            .collect();
        let mut nodes = Vec::new();
        for member in &members {
            let name = &member.name;
            let peer = format!("http://{}", member.peer_addr);
            let client = format!("http://{}", member.client_addr);
            let mut command = Command::new(binary);
            command
                .args(["--name", name, "--data-dir"])
                .arg(dir.join(name))
                .args(["--listen-peer-urls", &peer])
                .args(["--initial-advertise-peer-urls", &peer])
                .args(["--listen-client-urls", &client])
                .args(["--advertise-client-urls", &client])
                .args(["--initial-cluster", &all.join(",")])
                .args(["--quota-backend-bytes", QUOTA_BYTES])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(File::create(&member.log)?)
                // Variables such as `ETCD_NAME` would conflict with the arguments.
                .env_clear()
                // Without PATH only the system's directories are searched for the program.
                .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            nodes.push(Process::start(&mut command)?);
        }
        let leader = find_leader(&mut nodes, &members).await?;
        Ok(Self { nodes, leader })
    }

    pub(crate) async fn client(&self) -> Result<EtcdClient> {
        EtcdClient::connect(self.leader).await
    }
}

async fn find_leader(nodes: &mut [Process], members: &[Member]) -> Result<SocketAddr> {
    let begun = Instant::now();
    loop {
        for (node, member) in nodes.iter_mut().zip(members) {
            if !node.is_running() {
                let text = std::fs::read_to_string(&member.log).unwrap_or_default();
                bail!("etcd ended: {}", text.lines().last().unwrap_or_default());
            }
        }
        let mut answered = 0;
        let mut leader = None;
        for member in members {
            let addr = member.client_addr;
            let status = async { EtcdClient::connect(addr).await?.status().await };
            // Older versions accept connections, but do not answer without the others.
            let status = tokio::time::timeout(STATUS_TIMEOUT, status).await;
            if let Ok(Ok((member_id, leader_id))) = status {
                answered += 1;
                if leader_id == member_id {
                    leader = Some(addr);
                }
            }
        }
        if answered == members.len()
            && let Some(leader) = leader
        {
            return Ok(leader);
        }
        ensure!(
            begun.elapsed() < START_TIMEOUT,
            "etcd has no leader after {START_TIMEOUT:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// A client with one connection.
pub(crate) struct EtcdClient {
    addr: SocketAddr,
    requests: SendRequest<Bytes>,
}

impl EtcdClient {
    async fn connect(addr: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let (requests, connection) = h2::client::handshake(stream).await?;
        // Ends when the last sender of requests is dropped.
        tokio::spawn(async move {
            let _ = connection.await;
        });
        Ok(Self { addr, requests })
    }

    /// Returns the ids of the answering member and of its leader.
    async fn status(&self) -> Result<(u64, u64)> {
        let path = "/etcdserverpb.Maintenance/Status";
        let answer: StatusResponse = self.call(path, &StatusRequest {}).await?;
        let header = answer.header.context("a status without a header")?;
        Ok((header.member_id, answer.leader))
    }

    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        let path = "/etcdserverpb.KV/Put";
        let answer: PutResponse = self.call(path, &PutRequest { key, value }).await?;
        let revision = answer.header.map_or(0, |h| h.revision);
        ensure!(revision > 0, "etcd put at no revision");
        Ok(())
    }

    async fn call<T: Message + Default>(&self, path: &str, message: &impl Message) -> Result<T> {
        let request = http::Request::post(format!("http://{}{path}", self.addr))
            .version(http::Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let len = message.encoded_len();
        let mut frame = BytesMut::with_capacity(GRPC_HEADER_LEN + len);
        // Not compressed.
        frame.put_u8(0);
        frame.put_u32(u32::try_from(len)?);
        message.encode(&mut frame)?;

        let mut requests = self.requests.clone().ready().await?;
        let (response, mut stream) = requests.send_request(request, false)?;
        let mut rest = frame.freeze();
        while !rest.is_empty() {
            stream.reserve_capacity(rest.len());
            let room = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await;
            let room = room.context("the stream was closed")??.min(rest.len());
            let part = rest.split_to(room);
            stream.send_data(part, rest.is_empty())?;
        }
        let response = response.await?;
        let status = response.status();
        ensure!(status.is_success(), "etcd answers {status}");
        // A response without a body has its status in the headers.
        check_status(response.headers())?;
        let mut body = response.into_body();
        let mut got = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data?;
            got.extend_from_slice(&data);
            body.flow_control().release_capacity(data.len())?;
        }
        let trailers = body.trailers().await?.context("an answer without an end")?;
        ensure!(
            trailers.contains_key("grpc-status"),
            "an answer without a status"
        );
        check_status(&trailers)?;
        ensure!(
            got.len() >= GRPC_HEADER_LEN && got[0] == 0,
            "an answer that is no message"
        );
        got.advance(GRPC_HEADER_LEN);
        Ok(T::decode(got)?)
    }
}

fn check_status(headers: &http::HeaderMap) -> Result<()> {
    let text = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => bail!(
            "etcd refuses, code {code}: {}",
            text("grpc-message").unwrap_or("")
        ),
    }
}
