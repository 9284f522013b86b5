//! A sandbox on a host whose firewall, addresses and name servers change. Each test has a network
//! namespace of its own.

use super::{ALONE, Outside, run_alone};
use crate::common::{self, Host, eventually, output, sh};
use std::io::Read;
use std::process::{Child, Command, Stdio};
use tidepool_runtime::{LinkRange, Network, RuntimeConfig, SandboxSpec, State, check_firewall};
use tidepool_testing::wait_until_async;

/// Answers each query, by UDP and by TCP, with its own address.
const NAME_SERVER: &str = r#"
import socket, socketserver as s, sys, threading
def answer(q):
    record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(sys.argv[1])
    return q[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + q[12:] + record
def by_udp(request, peer, _):
    request[1].sendto(answer(request[0]), peer)
def by_tcp(stream, *_):
    response = answer(stream.recv(514)[2:])
    stream.sendall(len(response).to_bytes(2, "big") + response)
udp, tcp = s.UDPServer((sys.argv[1], 53), by_udp), s.TCPServer((sys.argv[1], 53), by_tcp)
threading.Thread(target=tcp.serve_forever).start()
print(flush=True)
udp.serve_forever()
"#;
const LOOK_UP: &str = "python3 -Sc 'import _socket; print(_socket.gethostbyname(b\"depot.test\"))'";
/// Sends a broken message and asks for a whole zone. Prints the code of the first response.
const ASK_FOR_ZONE: &str = r#"python3 -Sc 'import _socket
s = _socket.socket(2, 2); s.settimeout(60); s.connect(("10.77.0.1", 53))
for question in b"\x3fa", b"\4test\0\0\xfc\0\1": s.send(b"id\1\0\0\1" + bytes(6) + question)
print(s.recv(512)[3] & 15)'"#;
/// Prints the segment size of a connection to the outside.
pub(super) const CONNECT: &str = r#"python3 -Sc 'import _socket
s = _socket.socket(); s.settimeout(1); s.connect(("198.51.100.2", 8000))
print(s.getsockopt(6, 2))'"#;

struct NameServer(Child);

impl NameServer {
    fn start(prefix: &[&str], address: &str) -> Self {
        let mut command = Command::new("env");
        command
            .args(prefix)
            .args(["/usr/bin/python3", "-c", NAME_SERVER, address]);
        let mut server = Self(command.stdout(Stdio::piped()).spawn().expect("started"));
        server
            .0
            .stdout
            .as_mut()
            .expect("piped")
            .read_exact(&mut [0])
            .expect("listening");
        server
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns whether this is the test's run in its own namespaces. Otherwise makes that run.
pub(super) fn enter_own_network() -> bool {
    if std::env::var_os(ALONE).is_none() {
        run_alone(std::thread::current().name().expect("the test's name"));
        return false;
    }
    sh("set -e; ip link set lo up
        [ ! -d /run/netns ] || mount -t tmpfs tmpfs /run/netns
        echo nameserver 10.99.255.2 >/run/tidepool-nat/resolv.conf
        mount --bind /run/tidepool-nat/resolv.conf /etc/resolv.conf");
    true
}

pub(super) fn with_network() -> SandboxSpec {
    SandboxSpec {
        network: Network::Nat,
        ..common::spec()
    }
}

/// Replaces the host's runtime by one on the records in `run_dir`.
pub(super) async fn restart(host: &mut Host, run_dir: &str, link_range: LinkRange) {
    let dir = host.dir.path();
    let config = RuntimeConfig {
        cgroup_parent: host.cgroup_parent.clone(),
        link_range,
        ..RuntimeConfig::new(dir.join(run_dir), dir.join("state"))
    };
    host.runtime = common::open_containers(config).await.expect("started");
}

/// The runtime has one thread here, so it repairs nothing during a call of `sh`.
#[tokio::test]
async fn flushed_firewall_leaves_the_host_closed_and_the_way_out_comes_back() {
    if !enter_own_network() {
        return;
    }
    let (mut host, outside) = (Host::new().await, Outside::new());
    sh(&format!(
        "set -e; ip link set {} mtu 1300
         iptables-nft -P FORWARD DROP; iptables-legacy -P FORWARD DROP
         ip route add 192.0.2.0/30 via 198.51.100.2; ip route add 192.0.2.7 via 198.51.100.2",
        outside.link
    ));
    restart(&mut host, "run", "192.0.2.0/29".parse().expect("a range")).await;
    let (name, client) = host.sandbox_with("flush", &with_network()).await;
    assert!(sh("ip -br addr | grep tpo").contains("192.0.2.4/31"));
    eventually(&client, &format!("[ $({CONNECT}) -le 1260 ]")).await;

    let _service = std::net::TcpListener::bind("0.0.0.0:7000").expect("a service of the host");
    sh("ip addr add 203.0.113.9/32 dev lo");
    wait_until_async("the router knows the new address", async || {
        sh("ip -all netns exec nft list ruleset").contains("203.0.113.9")
    })
    .await;
    let Ok(State::Running(running)) = host.runtime.state(&name).await else {
        panic!("the sandbox has ended");
    };
    let list_open = |enter: &str| {
        sh(&format!(
            "nft flush ruleset
         for to in 198.51.100.1 203.0.113.9 192.0.2.4; do
             {enter} bash -c \": </dev/tcp/$to/7000 && echo $to\" &
         done; wait"
        ))
    };
    assert_eq!(list_open("").lines().count(), 3);
    assert_eq!(
        list_open(&format!("nsenter -n -t {} timeout 1", running.init_pid)),
        ""
    );

    sh("iptables-nft -P FORWARD DROP; iptables-legacy -F; echo 0 >/proc/sys/net/ipv4/ip_forward");
    eventually(&client, CONNECT).await;
    assert_eq!(host.runtime.resources().list_network_problems(), []);
    sh("iptables-nft -I FORWARD -j REJECT");
    wait_until_async("the operator's rule is reported", async || {
        !host.runtime.resources().list_network_problems().is_empty()
    })
    .await;
    host.runtime.destroy(&name).await.expect("destroyed");
    assert!(!sh("nft list ruleset; iptables-legacy -S").contains("tpo"));
}

/// kube-proxy translates the address of a Service in this way.
#[tokio::test]
async fn public_address_is_private_if_the_host_translates_it_or_its_operator_says_so() {
    if !enter_own_network() {
        return;
    }
    let (mut host, _outside) = (Host::new().await, Outside::new());
    sh(
        "nft -f - <<<'table ip services { chain c { type nat hook prerouting priority -100
        ip daddr 203.0.113.1 dnat to 10.99.255.2
        ip daddr 203.0.113.0/24 dnat to 198.51.100.2; }; }'",
    );
    let config = RuntimeConfig {
        cgroup_parent: host.cgroup_parent.clone(),
        private_ranges: ["203.0.113.128/25", "10.1.0.0/16"]
            .map(|r| r.parse().unwrap())
            .into(),
        ..RuntimeConfig::new(host.dir.path().join("run"), host.dir.path().join("state"))
    };
    host.runtime = common::open_containers(config).await.expect("started");
    let private = SandboxSpec {
        network: Network::PrivateNat,
        ..common::spec()
    };
    let (_, trusted) = host.sandbox_with("trusted", &private).await;
    let (_, plain) = host.sandbox_with("plain", &with_network()).await;
    let connect = |address: &str| CONNECT.replace("198.51.100.2", address);
    eventually(&plain, &connect("203.0.113.2")).await;
    for address in ["203.0.113.1", "203.0.113.129"] {
        eventually(&trusted, &connect(address)).await;
        let said = output(&plain, &format!("{} 2>&1 || true", connect(address))).await;
        assert!(said.contains("timed out"), "{address}: {said}");
    }
}

#[tokio::test]
async fn names_resolve_by_the_hosts_present_servers_and_without_a_daemon() {
    if !enter_own_network() {
        return;
    }
    let (mut host, outside) = (Host::new().await, Outside::new());
    let _remote = NameServer::start(&["ip", "netns", "exec", &outside.namespace], "10.99.255.2");
    let _local = NameServer::start(&[], "127.0.0.9");
    let (_, client) = host.sandbox_with("names", &with_network()).await;
    assert_eq!(output(&client, ASK_FOR_ZONE).await, "5");
    restart(&mut host, "empty", LinkRange::default()).await;
    assert_eq!(output(&client, LOOK_UP).await, "10.99.255.2");

    // Nothing listens at the first server.
    sh("printf 'nameserver 127.0.0.8\\nnameserver 127.0.0.9 # cache\\n' >/etc/resolv.conf");
    restart(&mut host, "run", LinkRange::default()).await;
    // A checkpoint of an earlier release names only the server of its first host.
    for setting in [
        "",
        "RES_OPTIONS=use-vc",
        "echo nameserver 10.99.255.2 >/etc/resolv.conf;",
    ] {
        eventually(&client, &format!("[ $({setting} {LOOK_UP}) = 127.0.0.9 ]")).await;
    }
}

#[tokio::test]
async fn firewall_that_drops_sandboxes_is_named_with_a_remedy_that_ends_it() {
    if !enter_own_network() {
        return;
    }
    sh("ip link add up0 up type veth; ip route add default dev up0");
    let nft = |rules: &str| {
        format!(
            "nft -f - <<<'table inet site {{ set known {{ type ifname; }}
         chain zone {{ meta l4proto icmp accept; reject; }}
         chain pass {{ type filter hook forward priority 5; {rules}; }}; }}'"
        )
    };
    for (is_dropped, setup) in [
        (
            false,
            nft("tcp dport 25 drop; ip daddr 10.0.0.0/8 drop; ct state invalid drop"),
        ),
        (
            false,
            nft("policy drop; ct state established accept; oifname up0 accept"),
        ),
        (false, nft("policy drop; iifname @known accept")),
        (
            false,
            "iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -o docker0 -j DROP".into(),
        ),
        (
            true,
            nft("policy drop; ct state established,related accept; oifname br0 accept"),
        ),
        (true, nft("policy drop; ip saddr 169.254.0.0/16 accept")),
        (
            true,
            nft("ct status dnat accept; ct state vmap { established : accept, new : goto zone }"),
        ),
        (
            true,
            "iptables-nft -A FORWARD ! -i br0 -m comment --comment 'a b' -j REJECT".into(),
        ),
    ] {
        sh(&format!("nft flush ruleset; {setup}"));
        let problems = check_firewall(LinkRange::default()).await.expect("read");
        assert_eq!(problems.len(), usize::from(is_dropped), "{setup}");
        for problem in problems {
            sh(problem.remedy.trim_start_matches("allow it: "));
            assert_eq!(
                check_firewall(LinkRange::default()).await.expect("read"),
                [],
                "{setup}"
            );
        }
    }
}

#[test]
fn unusable_range_for_links_is_refused() {
    for text in [
        "",
        "10.1.0.0",
        "10.1.0.1/16",
        "10.1.0.0/31",
        "10.77.0.0/16",
        "169.254.0.0/16",
        "fd00::/64",
    ] {
        assert!(text.parse::<LinkRange>().is_err(), "{text}");
    }
}
