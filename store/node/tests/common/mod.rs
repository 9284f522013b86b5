//! Helpers for tests of a real node: data, clients, and a child process that ends with its test.
#![allow(dead_code, unreachable_pub, reason = "every test file uses a part")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{
    CheckpointId, ChunkName, DomainKey, Epoch, GcRound, SandboxId, SessionId, TurnNo,
};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, Commit};
use tidepool_store_node::{Node, NodeConfig, Role};
use tidepool_store_testing::turns::{sample_manifest, sample_record};
use tidepool_testing::wait_until_async;

pub const DAY: Duration = Duration::from_secs(24 * 3600);

pub fn key() -> DomainKey {
    DomainKey::new([7; 32])
}

pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut out);
    out
}

/// Builds an incompressible chunk from a seed.
pub fn chunk(seed: u64, len: usize) -> (ChunkName, Bytes) {
    let plain = noise(seed, len);
    let name = key().name(&plain);
    (name, key().encode(&name, &plain, &[], None).into())
}

pub fn sandbox_id(n: u8) -> SandboxId {
    SandboxId([n; 16])
}

pub fn session(n: u8) -> SessionId {
    SessionId([n; 16])
}

pub fn manifest(sandbox: SandboxId, epoch: Epoch, turn: TurnNo) -> (CheckpointId, Vec<u8>) {
    let bytes = sample_manifest(sandbox, epoch, turn).encode();
    (Manifest::id_of(&bytes), bytes)
}

pub fn record(turn: TurnNo, key: &str, checkpoint: CheckpointId) -> Vec<u8> {
    let key = key.into();
    TurnRecord {
        key,
        ..sample_record(turn, checkpoint)
    }
    .encode()
}

/// Builds a turn with a new checkpoint and the key `key-N`.
pub fn commit(sandbox: SandboxId, epoch: Epoch, turn: u64) -> Commit {
    let turn = TurnNo(turn);
    let manifest = manifest(sandbox, epoch, turn);
    let key = format!("key-{turn}");
    Commit {
        sandbox,
        epoch,
        turn,
        record: record(turn, &key, manifest.0),
        key,
        manifest: Some(manifest),
        session: None,
        round: GcRound::FIRST,
        base: None,
    }
}

/// Starts an embedded node in this process.
pub async fn start(dir: &Path) -> Node {
    Node::start(NodeConfig::embedded(dir)).await.unwrap()
}

/// Starts a node once its address is free. The socket of a node closes a while after its shutdown,
/// and another test may have drawn the port.
pub async fn start_at_address(config: NodeConfig) -> Node {
    let is_free = async || UdpSocket::bind(config.listen).is_ok();
    wait_until_async("the address of the node is free", is_free).await;
    Node::start(config).await.unwrap()
}

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &to);
        } else {
            fs::copy(&path, &to).unwrap();
        }
    }
}

pub async fn client(node: &Node) -> Client {
    connect(node.local_addr(), node.client_identity()).await
}

/// Connects an operator's client.
pub async fn operator(node: &Node) -> Client {
    let identity = node.issue(Role::Operator, Duration::from_secs(600));
    connect(node.local_addr(), identity.unwrap()).await
}

pub async fn connect(addr: SocketAddr, identity: ClientIdentity) -> Client {
    Client::connect(ClientConfig::new(vec![addr], identity))
        .await
        .unwrap()
}

/// A `tidepool-store` process. Dropping it kills it.
pub struct Process {
    child: Child,
    pub addr: SocketAddr,
}

impl Process {
    /// Starts the program on a free port and waits until it serves.
    pub fn start(data: &Path, reserve_mib: u64) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_tidepool-store"))
            .args(["run", "--listen", "127.0.0.1:0", "--data"])
            .arg(data)
            .args(["--reserve-mib", &reserve_mib.to_string()])
            .env("RUST_LOG", "warn")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let addr = line
            .trim()
            .strip_prefix("listening on ")
            .unwrap_or_else(|| panic!("the store did not start: {line:?}, {:?}", child.wait()))
            .parse()
            .unwrap();
        Self { child, addr }
    }

    pub fn kill(&mut self) {
        // SIGKILL.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits until the process ends by itself.
    pub fn wait(&mut self) -> std::process::ExitStatus {
        self.child.wait().unwrap()
    }

    /// Sends SIGTERM. Returns whether the process succeeded.
    pub fn terminate(mut self) -> bool {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.child.wait().unwrap().success()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Configures a client that gives up early.
pub fn fast(addr: SocketAddr, identity: ClientIdentity) -> ClientConfig {
    ClientConfig {
        deadline: Duration::from_secs(5),
        ..ClientConfig::new(vec![addr], identity)
    }
}
