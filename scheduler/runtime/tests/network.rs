//! The network of a sandbox: the outside, services that the host offers inside it, and nothing
//! else.

mod changing_host;
mod shared_table;

use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use tidepool_runtime::{ExitStatus, Network, RuntimeConfig, SandboxSpec};

use crate::common::{self, Host, KEY, exec, output, unique};

/// Held while there is an [`Outside`], whose addresses are fixed.
static ADDRESSES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A server outside that tells each client its address. It has a public address, 198.51.100.2, and
/// a private one, 10.99.255.2.
struct Outside {
    namespace: String,
    link: String,
    server: Option<Child>,
}

impl Outside {
    fn new() -> Self {
        // Made first, so that a failed step leaves nothing behind.
        let mut outside = Self {
            namespace: unique("out").to_string(),
            link: format!("tpx{}", std::process::id()),
            server: None,
        };
        let (namespace, link) = (&outside.namespace, &outside.link);
        common::sh(&format!(
            "set -e
             ip netns add {namespace}
             ip link add {link} type veth peer name eth0 netns {namespace}
             ip addr add 198.51.100.1/30 dev {link}
             ip addr add 10.99.255.1/30 dev {link}
             ip link set {link} up
             ip -n {namespace} addr add 198.51.100.2/30 dev eth0
             ip -n {namespace} addr add 10.99.255.2/30 dev eth0
             ip -n {namespace} link set eth0 up
             ip -n {namespace} link set lo up"
        ));
        let script = "import socket
s = socket.create_server((\"\", 8000))
while True:
    peer, where = s.accept()
    peer.sendall(where[0].encode()); peer.close()";
        let server = Command::new("ip")
            .args(["netns", "exec", namespace, "/usr/bin/python3", "-c", script])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("a server");
        outside.server = Some(server);
        outside
    }

    fn listen(&self, port: u16) -> std::net::TcpListener {
        let namespace = std::fs::File::open(format!("/run/netns/{}", self.namespace));
        let listen = move || {
            rustix::thread::move_into_link_name_space(namespace?.as_fd(), None)?;
            std::net::TcpListener::bind(("0.0.0.0", port))
        };
        let listener = std::thread::spawn(listen).join().expect("joined");
        listener.expect("a listener")
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            let _ = server.kill();
            let _ = server.wait();
        }
        // The kernel ends a namespace in the background. A link that went with it would keep its
        // name and addresses into the next test.
        for args in [
            ["link", "del", &self.link],
            ["netns", "del", &self.namespace],
        ] {
            let _ = Command::new("ip").args(args).status();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_with_nat_reaches_only_the_outside() {
    let _addresses = ADDRESSES.lock().await;
    let host = Host::new().await;
    let _outside = Outside::new();
    let list =
        || common::sh("nft list tables; ip -br link | grep tpo; ls -A /run/tidepool-nat; true");
    let before = list();
    let service = std::net::TcpListener::bind("198.51.100.1:0").expect("a service of the host");
    let port = service.local_addr().expect("an address").port();
    let spec = SandboxSpec {
        network: Network::Nat,
        ..common::spec()
    };
    let (one, client) = host.sandbox_with("nat", &spec).await;
    let (two, other) = host.sandbox_with("nat", &spec).await;
    for client in [&client, &other] {
        common::eventually(
            client,
            "[ \"$(cat < /dev/tcp/198.51.100.2/8000)\" = 198.51.100.1 ]",
        )
        .await;
    }
    // No service of the host is reached, neither by its own address nor by that of the router.
    let reach = |address: &str| {
        format!(
            "python3 -c 'import socket; socket.create_connection((\"{address}\", {port}), timeout=1)'"
        )
    };
    for address in ["198.51.100.1", "10.77.0.1"] {
        assert_ne!(
            exec(&client, &reach(address)).await.status,
            ExitStatus::Code(0),
            "{address}"
        );
    }
    // A restored sandbox has the same address and reaches the outside again.
    let images = host.dir.path().join("images");
    host.runtime.pause(&one).await.expect("paused");
    host.runtime
        .checkpoint(&one, &images)
        .await
        .expect("checkpointed");
    let copy = unique("nat");
    let layers = host.layers_with(
        &copy,
        &host.runtime.resources().layers(&one).expect("layers").upper,
    );
    host.runtime.destroy(&one).await.expect("destroyed");
    host.runtime
        .restore(&copy, &spec, &layers, &images)
        .await
        .expect("restored");
    let client = host.runtime.connect(&copy, &KEY).await.expect("connected");
    assert_eq!(
        output(&client, "cat < /dev/tcp/198.51.100.2/8000").await,
        "198.51.100.1"
    );
    let own_address = "python3 -c '
import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.connect((\"198.51.100.2\", 9)); print(s.getsockname()[0])'";
    assert_eq!(output(&client, own_address).await, "10.77.0.2");
    for name in [&copy, &two] {
        host.runtime.destroy(name).await.expect("destroyed");
    }
    assert_eq!(host.leftovers(), Vec::<String>::new());
    assert_eq!(list(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn private_network_is_reached_only_on_request() {
    let _addresses = ADDRESSES.lock().await;
    let host = Host::new().await;
    let _outside = Outside::new();
    for (network, reaches_private) in [(Network::Nat, false), (Network::PrivateNat, true)] {
        let spec = SandboxSpec {
            network,
            ..common::spec()
        };
        let (name, client) = host.sandbox_with("private", &spec).await;
        common::eventually(&client, "cat < /dev/tcp/198.51.100.2/8000").await;
        let connect = "python3 -c '
import socket; socket.create_connection((\"10.99.255.2\", 8000), timeout=2)'";
        let reached = exec(&client, connect).await.status == ExitStatus::Code(0);
        assert_eq!(reached, reaches_private, "{network:?}");
        host.runtime.destroy(&name).await.expect("destroyed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_reaches_a_service_that_the_host_offers() {
    let host = Host::new().await;
    let (name, client) = host.sandbox("service").await;
    let listener = host
        .runtime
        .resources()
        .listen_inside(&name, 9000)
        .await
        .expect("listening");
    let serve = tokio::spawn(async move {
        let (mut peer, from) = listener.accept().await.expect("a connection");
        tokio::io::AsyncWriteExt::write_all(&mut peer, b"hello\n")
            .await
            .expect("sent");
        from
    });
    assert_eq!(
        output(&client, "cat < /dev/tcp/127.0.0.1/9000").await,
        "hello"
    );
    assert!(serve.await.expect("joined").ip().is_loopback());
    // Nothing else is reachable.
    assert_ne!(
        exec(&client, "exec 3<>/dev/tcp/192.0.2.1/80").await.status,
        ExitStatus::Code(0)
    );
}

/// The environment variable that marks a test started by [`run_alone`].
const ALONE: &str = "TIDEPOOL_TEST_ALONE";

/// Runs a test of this file in a network namespace of its own. An empty `/run/tidepool-nat` hides
/// the addresses that other sandboxes of this machine have claimed.
fn run_alone(test: &str) {
    let script = "mkdir -p /run/tidepool-nat && mount -t tmpfs tmpfs /run/tidepool-nat \
                  && exec \"$0\" --exact \"$1\" --nocapture";
    let done = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", script])
        .arg(std::env::current_exe().expect("this program"))
        .arg(test)
        .env(ALONE, "1")
        .output()
        .expect("unshare runs");
    let out = String::from_utf8_lossy(&done.stdout);
    let err = String::from_utf8_lossy(&done.stderr);
    assert!(out.contains("1 passed"), "{out}{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn last_sandbox_with_nat_restores_forwarding_of_the_host() {
    if std::env::var_os(ALONE).is_none() {
        return run_alone("network::last_sandbox_with_nat_restores_forwarding_of_the_host");
    }
    // The host forwards for one interface only, and refuses redirects.
    common::sh(
        "ip link add tpfwd type veth; cd /proc/sys/net/ipv4; echo 0 > ip_forward; \
         echo 1 > conf/tpfwd/forwarding; echo 0 > conf/all/accept_redirects",
    );
    let read_settings = || {
        common::sh(
            "cd /proc/sys/net/ipv4; grep . ip_forward conf/{all,default,lo,tpfwd}/{forwarding,accept_redirects}",
        )
    };
    let forwards = || common::sh("cat /proc/sys/net/ipv4/ip_forward").trim() == "1";
    let before = read_settings();
    let spec = SandboxSpec {
        network: Network::Nat,
        ..common::spec()
    };
    let (one, two) = (Host::new().await, Host::new().await);
    let (first, _) = one.sandbox_with("forward", &spec).await;
    let (second, _) = two.sandbox_with("forward", &spec).await;
    assert!(forwards());
    one.runtime.destroy(&first).await.expect("destroyed");
    assert!(forwards(), "another daemon's sandbox needs it");
    // The daemon that switched forwarding on is gone. A new runtime on the directories of `two`
    // simulates a restart of the other daemon.
    drop(one);
    let config = RuntimeConfig {
        cgroup_parent: two.cgroup_parent.clone(),
        ..RuntimeConfig::new(two.dir.path().join("run"), two.dir.path().join("state"))
    };
    let restarted = common::open_containers(config)
        .await
        .expect("started again");
    restarted.destroy(&second).await.expect("destroyed");
    assert_eq!(read_settings(), before);
    assert_eq!(common::sh("ls -A /run/tidepool-nat"), "");
}
