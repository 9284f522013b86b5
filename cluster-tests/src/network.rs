//! Hosts in network namespaces, each with a link to a common switch. Nothing reaches the machine's
//! own network. `Fleet` and `TestCluster` run their processes in it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::run_command;

/// Counts the networks of this process, to give their namespaces unique names.
static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// Several hosts and the network between them.
pub struct TestNetwork {
    tag: String,
    hosts: BTreeSet<u64>,
}

impl TestNetwork {
    /// Creates hosts with these numbers, below 255.
    pub fn new(hosts: impl IntoIterator<Item = u64>) -> Self {
        let n = NETWORKS.fetch_add(1, Relaxed);
        let network = Self {
            tag: format!("tp{}c{n}", std::process::id()),
            hosts: hosts.into_iter().collect(),
        };
        let switch = network.switch();
        run_command("ip", &["netns", "add", &switch]);
        let bridge = ["link", "add", "br0", "type", "bridge"];
        run_command("ip", &[&["-n", &switch], &bridge[..]].concat());
        run_command("ip", &["-n", &switch, "link", "set", "br0", "up"]);
        for n in &network.hosts {
            network.add_host(*n, &switch);
        }
        network
    }

    fn add_host(&self, n: u64, switch: &str) {
        let netns = self.name(n);
        run_command("ip", &["netns", "add", &netns]);
        let port = format!("p{n}");
        let veth = ["type", "veth", "peer", "name", "eth0", "netns", &netns];
        let add = ["-n", switch, "link", "add", &port];
        run_command("ip", &[&add[..], &veth].concat());
        let plug = ["link", "set", &port, "master", "br0", "up"];
        run_command("ip", &[&["-n", switch], &plug[..]].concat());
        let addr = format!("{}/24", ip(n));
        run_command("ip", &["-n", &netns, "addr", "add", &addr, "dev", "eth0"]);
        run_command("ip", &["-n", &netns, "link", "set", "eth0", "up"]);
        run_command("ip", &["-n", &netns, "link", "set", "lo", "up"]);
        self.run_nft(n, "add table inet tp");
        self.run_nft(
            n,
            "add chain inet tp in { type filter hook input priority 0; }",
        );
    }

    fn switch(&self) -> String {
        format!("{}sw", self.tag)
    }

    /// Returns the name of a host's network namespace.
    pub fn name(&self, n: u64) -> String {
        format!("{}h{n}", self.tag)
    }

    /// Opens a host's network namespace.
    pub fn open(&self, n: u64) -> io::Result<File> {
        File::open(self.locate(n))
    }

    pub(crate) fn locate(&self, n: u64) -> PathBuf {
        PathBuf::from("/run/netns").join(self.name(n))
    }

    fn run_nft(&self, n: u64, command: &str) {
        run_command("ip", &["netns", "exec", &self.name(n), "nft", command]);
    }

    /// Drops all packets from `from` to `to`, but not those in the other direction.
    pub fn drop_packets(&self, from: u64, to: u64) {
        let rule = format!("add rule inet tp in ip saddr {} drop", ip(from));
        self.run_nft(to, &rule);
    }

    /// Drops all packets to a TCP port of `n`.
    pub fn close_tcp_port(&self, n: u64, port: u16) {
        self.run_nft(n, &format!("add rule inet tp in tcp dport {port} drop"));
    }

    /// Drops all packets between two hosts.
    pub fn separate(&self, a: u64, b: u64) {
        self.drop_packets(a, b);
        self.drop_packets(b, a);
    }

    /// Drops this percentage of the packets to `n`.
    pub fn drop_random_packets(&self, n: u64, percent: u32) {
        let rule = format!("add rule inet tp in numgen random mod 100 < {percent} drop");
        self.run_nft(n, &rule);
    }

    /// Limits what a host sends to `kbit` per second, with a queue of half a second.
    pub fn limit_bandwidth(&self, n: u64, kbit: u32) {
        let (netns, rate) = (self.name(n), format!("{kbit}kbit"));
        let add = ["-n", &netns, "qdisc", "add", "dev", "eth0", "root", "tbf"];
        let limit = ["rate", &rate, "burst", "64kb", "latency", "500ms"];
        run_command("tc", &[&add[..], &limit].concat());
    }

    /// Removes all packet filters. Bandwidth limits stay.
    pub fn heal(&self) {
        for n in &self.hosts {
            self.run_nft(*n, "flush chain inet tp in");
        }
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        let names = self.hosts.iter().map(|n| self.name(*n));
        for name in names.chain([self.switch()]) {
            let _ = Command::new("ip").args(["netns", "del", &name]).output();
        }
    }
}

/// Returns the address of a host.
pub fn ip(n: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, 0, n as u8)
}

/// Starts a command in a network namespace. Unlike `ip netns exec`, keeps the mount namespace.
pub fn spawn_in(netns: &File, command: &mut Command) -> io::Result<Child> {
    run_in(netns, || command.spawn())
}

/// Does work in a network namespace.
pub fn run_in<T: Send>(netns: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    // A separate thread, so that the caller stays in its namespace.
    std::thread::scope(|scope| {
        let spawned = scope.spawn(|| {
            move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        });
        spawned.join().expect("the work does not panic")
    })
}

/// A thread that accepts connections. Dropping this ends it, and frees its network namespace.
#[must_use]
pub struct Acceptor(TcpListener);

impl Acceptor {
    /// Calls `serve` for one connection after the other.
    pub fn start(listener: TcpListener, serve: impl Fn(TcpStream) + Send + 'static) -> Self {
        let acceptor = Self(listener.try_clone().expect("a free descriptor"));
        std::thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(serve));
        acceptor
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        // Linux then fails the waiting `accept`.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}
