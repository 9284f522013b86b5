//! A store of several nodes: `tidepool-store` processes, each on a host of a [`TestNetwork`].
//! `tests/cluster.rs` injects faults into it.
//!
//! After a failed test, dropping the cluster prints the last log lines of each node.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tidepool_proto::cluster::TopologyRequest;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tokio::runtime::Runtime;

use crate::network::{TestNetwork, ip};
use crate::release::{Release, find_program};
use crate::{mount_disk, run_command};

const PORT: u16 = 7480;
/// The maximum number of log entries that a settled member may lag behind under load.
const MAX_LAG: u64 = 64;
/// How long a cluster may take to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The network number of the machine that clients run on.
const CLIENT_HOST: u64 = 100;

#[derive(Default)]
struct Host {
    child: Option<Child>,
    /// The data directory is a separate file system.
    has_disk: bool,
}

/// Several store nodes and the network between them. Nodes are numbered from 1.
pub struct TestCluster {
    dir: tempfile::TempDir,
    network: TestNetwork,
    hosts: BTreeMap<u64, Host>,
    shards: u32,
    program: PathBuf,
}

impl TestCluster {
    /// Creates hosts `1..=hosts` and starts a new cluster on the first.
    pub fn new(hosts: u64, shards: u32) -> Self {
        Self::of_release(hosts, shards, None)
    }

    /// Like [`Self::new`], with the nodes of a release if one is given.
    pub fn of_release(hosts: u64, shards: u32, release: Option<&Release>) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("tp-cluster-")
            .tempdir_in("/var/tmp")
            .expect("a directory");
        let mut cluster = Self {
            dir,
            network: TestNetwork::new((1..=hosts).chain([CLIENT_HOST])),
            hosts: (1..=hosts).map(|n| (n, Host::default())).collect(),
            shards,
            program: find_program(release, "tidepool-store"),
        };
        let shards = cluster.shards.to_string();
        let data = cluster.data(1);
        let args = ["init", "--zone", "z1", "--shards", &shards, "--data"];
        let mut args: Vec<&OsStr> = args.iter().map(OsStr::new).collect();
        args.push(data.as_os_str());
        run_command(&cluster.program, &args);
        cluster.start(1);
        cluster
    }

    /// Returns the data directory of a node.
    pub fn data(&self, n: u64) -> PathBuf {
        self.dir.path().join(format!("node{n}"))
    }

    pub fn log_path(&self, n: u64) -> PathBuf {
        self.dir.path().join(format!("node{n}.log"))
    }

    /// Puts the data of a new node on a separate disk of `mib` MiB.
    pub fn add_disk(&mut self, n: u64, mib: u64) {
        let (image, data) = (self.dir.path().join(format!("disk{n}.img")), self.data(n));
        mount_disk(&image, mib, &data);
        let _ = std::fs::remove_dir(data.join("lost+found"));
        self.host_mut(n).has_disk = true;
    }

    fn host_mut(&mut self, n: u64) -> &mut Host {
        self.hosts.get_mut(&n).expect("there is such a host")
    }

    /// Starts node `n` as a new member.
    pub fn join(&mut self, n: u64) {
        let member = self.running().next().expect("a node runs");
        let (data, store) = (self.data(member), node_address(member).to_string());
        let netns = self.network.name(member);
        let mut args: Vec<&OsStr> = ["netns", "exec", &netns].map(OsStr::new).to_vec();
        args.push(self.program.as_os_str());
        args.extend(["token", "--store", &store, "--data"].map(OsStr::new));
        args.push(data.as_os_str());
        let token = run_command("ip", &args);
        let zone = format!("z{n}");
        let rest = ["--token", token.trim(), "--zone", &zone];
        self.spawn(n, "join", &rest);
    }

    /// Starts a node that is a member already.
    pub fn start(&mut self, n: u64) {
        self.spawn(n, "run", &[]);
    }

    fn spawn(&mut self, n: u64, verb: &str, rest: &[&str]) {
        assert!(self.try_spawn(n, verb, rest), "node {n} did not start");
    }

    /// Starts a node. Returns false if it does not get to listen.
    fn try_spawn(&mut self, n: u64, verb: &str, rest: &[&str]) -> bool {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(n))
            .expect("a log file");
        let (data, netns) = (self.data(n), self.network.name(n));
        let program = self.program.clone();
        let host = self.host_mut(n);
        assert!(host.child.is_none(), "node {n} is already running");
        let mut child = Command::new("ip")
            .args(["netns", "exec", &netns])
            .arg(program)
            .arg(verb)
            .arg("--data")
            .arg(data)
            .args([
                "--listen",
                &node_address(n).to_string(),
                "--reserve-mib",
                "8",
            ])
            .args(rest)
            .env("RUST_LOG", "info")
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("ip runs");
        let out = child.stdout.take().expect("piped");
        host.child = Some(child);
        let mut line = String::new();
        let read = BufReader::new(out).read_line(&mut line);
        read.is_ok() && line.starts_with("listening on ")
    }

    /// Starts a member that must fail to start, and returns the end of its log.
    pub fn expect_failed_start(&mut self, n: u64) -> String {
        assert!(!self.try_spawn(n, "run", &[]), "node {n} started");
        self.reap(n);
        read_tail(&self.log_path(n)).unwrap_or_default()
    }

    fn signal(&mut self, n: u64, signal: Signal) {
        let child = self.host_mut(n).child.as_ref().expect("the node runs");
        kill_process(Pid::from_child(child), signal).expect("it can be signalled");
    }

    pub fn kill(&mut self, n: u64) {
        let mut child = self.host_mut(n).child.take().expect("the node runs");
        child.kill().expect("it can be killed");
        child.wait().expect("it ends");
    }

    /// Ends a node with SIGTERM, which must succeed.
    pub fn terminate(&mut self, n: u64) {
        self.signal(n, Signal::TERM);
        let mut child = self.host_mut(n).child.take().expect("the node runs");
        let status = child.wait().expect("it ends");
        assert!(status.success(), "node {n} ended with {status}");
    }

    /// Stops a node with SIGSTOP: it keeps its connections and is silent.
    pub fn pause(&mut self, n: u64) {
        self.signal(n, Signal::STOP);
    }

    pub fn resume(&mut self, n: u64) {
        self.signal(n, Signal::CONT);
    }

    /// Returns whether the process of a started node ended by itself.
    pub fn has_ended(&mut self, n: u64) -> bool {
        let child = self
            .host_mut(n)
            .child
            .as_mut()
            .expect("the node was started");
        child.try_wait().expect("it can be looked at").is_some()
    }

    /// Reaps a process that ended by itself.
    fn reap(&mut self, n: u64) {
        if let Some(mut child) = self.host_mut(n).child.take() {
            let _ = child.wait();
        }
    }

    /// Lists the nodes that were started and not ended.
    fn running(&self) -> impl Iterator<Item = u64> + '_ {
        let hosts = self.hosts.iter();
        hosts.filter(|(_, h)| h.child.is_some()).map(|(n, _)| *n)
    }

    /// Returns the network, to disturb it.
    pub fn network(&self) -> &TestNetwork {
        &self.network
    }

    /// Drops all packets between `n` and the other nodes, but not those of clients.
    pub fn isolate(&self, n: u64) {
        for other in self.hosts.keys().filter(|other| **other != n) {
            self.network.separate(*other, n);
        }
    }

    /// Limits what clients send to `kbit` per second.
    pub fn limit_client_bandwidth(&self, kbit: u32) {
        self.network.limit_bandwidth(CLIENT_HOST, kbit);
    }

    /// Creates a runtime on the clients' host. Only tasks spawned on it reach the nodes.
    pub fn client_runtime(&self) -> Runtime {
        let netns = self.network.open(CLIENT_HOST);
        let netns = netns.expect("the client's namespace");
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .on_thread_start(move || {
                move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("the client's namespace can be entered");
            })
            .enable_all()
            .build()
            .expect("a runtime")
    }

    /// Issues a certificate for the role `host` or `operator`.
    fn issue_identity(&self, role: &str) -> ClientIdentity {
        let from = self.running().next().expect("a node runs");
        let out = self.dir.path().join(format!("client-{role}"));
        let data = self.data(from);
        let mut args: Vec<&OsStr> = ["issue-client", "--role", role, "--data"]
            .map(OsStr::new)
            .to_vec();
        args.extend([data.as_os_str(), "--out".as_ref(), out.as_os_str()]);
        run_command(&self.program, &args);
        ClientIdentity::load(&out).expect("the certificate that was written")
    }

    /// Configures a client of this role, with the addresses of all nodes that ever were members.
    pub fn client_config(&self, role: &str) -> ClientConfig {
        let with_data = |n: &u64| self.data(*n).join("node.json").exists();
        let addrs = self
            .hosts
            .keys()
            .copied()
            .filter(with_data)
            .map(node_address);
        ClientConfig {
            deadline: Duration::from_secs(60),
            ..ClientConfig::new(addrs.collect(), self.issue_identity(role))
        }
    }
}

fn node_address(n: u64) -> SocketAddr {
    (ip(n), PORT).into()
}

/// Waits until each raft group has a leader and its target voters, and no voter lags by more than
/// `MAX_LAG`. `groups` and `replicas` describe the shards; the meta group comes on top.
pub async fn wait_until_settled(client: &Client, nodes: &[u64], groups: u32, replicas: usize) {
    let began = Instant::now();
    loop {
        let open = list_unsettled(client, nodes, groups, replicas).await;
        if open.is_empty() {
            return;
        }
        assert!(
            began.elapsed() < SETTLE_TIMEOUT,
            "the cluster does not settle: {open:#?}"
        );
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// The leader's view of a group.
struct LedGroup {
    voters: Vec<NodeId>,
    committed: u64,
}

/// A node's view of its replica of a group.
struct Replica {
    applied: u64,
    /// A change of the group's members is in progress.
    changing: bool,
}

/// Lists the reasons why the cluster has not settled yet.
async fn list_unsettled(
    client: &Client,
    nodes: &[u64],
    mut groups: u32,
    replicas: usize,
) -> Vec<String> {
    let mut open: Vec<String> = Vec::new();
    let mut led: BTreeMap<GroupId, LedGroup> = BTreeMap::new();
    let mut replicas_of: BTreeMap<(NodeId, GroupId), Replica> = BTreeMap::new();
    for node in nodes.iter().copied().map(NodeId) {
        let ask = request::Op::Topology(TopologyRequest {});
        let t = match client.call_node(node, ask).await {
            Ok(response::Op::Topology(t)) => t,
            other => {
                open.push(format!("node {node}: {other:?}"));
                continue;
            }
        };
        // A split adds groups.
        groups = t.groups.iter().map(|g| g.group).fold(groups, u32::max);
        for mut g in t.groups {
            if !g.here {
                continue;
            }
            let group = GroupId(g.group);
            let replica = Replica {
                applied: g.applied,
                changing: g.changing,
            };
            replicas_of.insert((node, group), replica);
            if g.leader == t.node {
                g.voters.sort_unstable();
                g.targets.sort_unstable();
                let meta = group == GroupId::META;
                let done = g.voters == g.targets
                    && !g.changing
                    && (meta || g.voters.len() == replicas && g.learners.is_empty());
                if !done {
                    open.push(format!("{g:?}"));
                }
                let voters = g.voters.into_iter().map(NodeId).collect();
                let committed = g.committed;
                led.insert(group, LedGroup { voters, committed });
            }
        }
    }
    // Group 0 is the meta group; the shards count from 1.
    for group in (0..=groups).map(GroupId) {
        match led.get(&group) {
            None => open.push(format!("group {group} has no leader")),
            Some(LedGroup { voters, committed }) => {
                for node in voters {
                    let replica = replicas_of.get(&(*node, group));
                    let is_settled = |r: &Replica| !r.changing && r.applied + MAX_LAG >= *committed;
                    if !replica.is_some_and(is_settled) {
                        let applied = replica.map(|r| r.applied);
                        open.push(format!(
                            "group {group} on node {node} has applied {applied:?} of {committed}"
                        ));
                    }
                }
            }
        }
    }
    open
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for (n, host) in &mut self.hosts {
            if let Some(mut child) = host.child.take() {
                let _ = kill_process(Pid::from_child(&child), Signal::KILL);
                let _ = child.wait();
            }
            if host.has_disk {
                let data = self.dir.path().join(format!("node{n}"));
                let _ = Command::new("umount").arg(data).output();
            }
        }
        if std::thread::panicking() {
            for n in self.hosts.keys() {
                if let Some(tail) = read_tail(&self.log_path(*n)) {
                    eprintln!("--- end of the log of node {n}:\n{tail}");
                }
            }
        }
    }
}

/// Reads the last 3000 bytes of a file.
fn read_tail(path: &Path) -> Option<String> {
    let mut file = File::open(path).ok()?;
    let len = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(3000))).ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
