//! Store nodes that found their cluster from a secret, on machines with a second address.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tidepool_cluster_tests::network::{TestNetwork, ip, spawn_in};
use tidepool_cluster_tests::{program, wait_until};

/// Every machine has this address, as with Docker's bridge.
const BRIDGE: &str = "198.51.100.1";
const NODES: [u64; 3] = [1, 2, 3];

/// Dropping it kills it.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a node on a machine whose own name resolves to the bridge first.
fn start_node(network: &TestNetwork, dir: &Path, n: u64, listen: &str) -> Node {
    let names = NODES.map(|peer| format!("{} store-{peer}\n", ip(peer)));
    let hosts = format!("{BRIDGE} store-{n}\n{}", names.concat());
    fs::write(dir.join(format!("{n}.hosts")), hosts).unwrap();
    let script = format!(
        "ip addr add {BRIDGE}/24 dev lo && mount --bind {n}.hosts /etc/hosts && exec \"$0\" run \
         --data {n} --listen {listen}:7480 --secret secret \
         --peers store-1:7480,store-2:7480,store-3:7480"
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script]);
    command.arg(program("tidepool-store")).current_dir(dir);
    command.env("RESOLV_MULTI", "on").env("RUST_LOG", "info");
    let log = File::create(dir.join(format!("{n}.log"))).unwrap();
    command.stdout(Stdio::null()).stderr(log);
    Node(spawn_in(&network.open(n).unwrap(), &mut command).unwrap())
}

#[test]
fn store_is_founded_although_each_machine_knows_itself_by_two_addresses() {
    for listens_everywhere in [false, true] {
        let (network, dir) = (TestNetwork::new(NODES), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("secret"), "0123456789abcdef".repeat(4)).unwrap();
        let _nodes = NODES.map(|n| {
            let listen = if listens_everywhere {
                "0.0.0.0".to_owned()
            } else {
                ip(n).to_string()
            };
            start_node(&network, dir.path(), n, &listen)
        });
        let read_log = |n| fs::read_to_string(dir.path().join(format!("{n}.log"))).unwrap();
        wait_until("one store has three ready nodes", || {
            let logs = NODES.map(read_log).concat();
            (NODES.iter()).all(|id| logs.contains(&format!("is ready node={id}")))
        });
    }
}
