//! Every machine of a store is killed and replaced, and no operator does anything.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tidepool_proto::DomainId;
use tidepool_proto::api::events::LoggedEvent;
use tidepool_proto::events::ReadEvents;
use tidepool_store_node::Role;

use super::*;

/// A `tidepool-store` that joins by a secret. Dropping it kills it.
struct Machine {
    child: Child,
    data: PathBuf,
    addr: SocketAddr,
}

impl Machine {
    fn start(data: PathBuf, addr: SocketAddr, peers: &[SocketAddr]) -> Self {
        let mut run = Command::new(env!("CARGO_BIN_EXE_tidepool-store"));
        run.args(["run", "--replace-node-after=3s", "--data"]);
        run.arg(&data).arg(format!("--listen={addr}"));
        run.arg("--secret").arg(data.with_file_name("secret"));
        run.args(peers.iter().map(|peer| format!("--peers={peer}")));
        let log = File::create(data.with_extension("log")).unwrap();
        run.env("RUST_LOG", "info").stderr(log);
        let child = run.stdout(Stdio::null()).spawn().unwrap();
        Self { child, data, addr }
    }

    fn has_logged(&self, text: &str) -> bool {
        let log = std::fs::read_to_string(self.data.with_extension("log"));
        log.unwrap().contains(text)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn wait_for(event: &str, mut has_happened: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !has_happened().await {
        assert!(began.elapsed() < TIMEOUT, "still waiting until {event}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    eprintln!("{event}: {:?}", began.elapsed());
}

/// Waits until the store has exactly these nodes, and three copies of everything on them.
async fn wait_for_nodes(admin: &Client, ids: &[u64]) {
    wait_for(&format!("the nodes are {ids:?}"), async || {
        let nodes = admin.topology().await.map(|view| view.nodes);
        nodes.is_ok_and(|nodes| nodes.iter().map(|node| &node.id).eq(ids))
            && admin.count_copies().await.is_ok_and(|copies| copies == 3)
    })
    .await;
}

async fn wait_until_successor_is_wanted(admin: &Client) {
    wait_for("the store asks for a successor", async || {
        let report = admin.survey_upkeep().await.ok().flatten();
        let reason = "store node 1 is not replaced yet, because fewer than three";
        report.is_some_and(|report| report.warnings.iter().any(|text| text.contains(reason)))
    })
    .await;
}

async fn wait_for_removal_event(admin: &Client, node: u64) {
    let read = ReadEvents {
        domain: DomainId::default().to_string(),
        after: Some(0),
        limit: 100,
        kind: "node.changed".into(),
        for_operators: true,
        ..ReadEvents::default()
    };
    wait_for(&format!("the removal of {node} is an event"), async || {
        let batch = admin.read_events(read.clone()).await.unwrap();
        batch.events.into_iter().any(|stored| {
            let event: LoggedEvent = serde_json::from_slice(&stored.event.unwrap().body).unwrap();
            event.details["state"] == "removed" && event.details["node"] == node.to_string()
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_outlives_all_its_machines_without_an_operator() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("secret"), [b's'; 32]).unwrap();
    let first_addrs = [(); 3].map(|()| free_port());
    let start =
        |name: &str, addr, peers: &[SocketAddr]| Machine::start(dir.path().join(name), addr, peers);
    let [a, b, c] = [0, 1, 2].map(|i| start(&i.to_string(), first_addrs[i], &first_addrs));
    let are_ready = async || [&a, &b, &c].iter().all(|m| m.has_logged("node is ready"));
    wait_for("all nodes run", are_ready).await;
    // These clients are never told of other addresses.
    let [client, admin] = [Role::Host(DomainId::default()), Role::Operator].map(|role| {
        let identity = Node::issue_client(&a.data, role, HOUR).unwrap();
        Client::new(ClientConfig::new(first_addrs.to_vec(), identity)).unwrap()
    });
    wait_for_nodes(&admin, &[1, 2, 3]).await;
    let mut worker = Worker::new(&client, 1).await;
    worker.work(&client, 5).await;

    // The founder dies. Without a successor it stays a member, so it can come back.
    let founder_data = a.data.clone();
    drop(a);
    wait_until_successor_is_wanted(&admin).await;
    let returned = Machine::start(founder_data.clone(), first_addrs[0], &first_addrs);
    let is_revived = async || [&returned, &b, &c].iter().any(|m| m.has_logged("Revive"));
    wait_for("the founder is no longer dead", is_revived).await;
    wait_for_nodes(&admin, &[1, 2, 3]).await;

    // It dies for good, and a new machine takes its address.
    drop(returned);
    worker.work(&client, 5).await;
    let successor = start("3", first_addrs[0], &first_addrs);
    wait_for_nodes(&admin, &[2, 3, 4]).await;
    wait_for_removal_event(&admin, 1).await;

    let late = Machine::start(founder_data, free_port(), &first_addrs);
    let knows = async || late.has_logged("was removed from its cluster; to use this machine again");
    wait_for("the founder says what to do", knows).await;

    // Now each new machine joins before an old one dies, and has a new address.
    let mut machines = vec![b, c, successor];
    let mut ids = vec![2, 3, 4];
    for id in 5..=7 {
        let peers = Vec::from_iter(machines.iter().map(|machine| machine.addr));
        machines.push(start(&id.to_string(), free_port(), &peers));
        ids.push(id);
        wait_for_nodes(&admin, &ids).await;
        let dying = machines.remove(0);
        let nodes = admin.topology().await.unwrap().nodes;
        let addr = dying.addr.to_string();
        let dead = nodes.iter().find(|node| node.addr == addr).unwrap().id;
        ids.retain(|id| *id != dead);
        drop(dying);
        worker.work(&client, 5).await;
        wait_for_nodes(&admin, &ids).await;
        wait_for_removal_event(&admin, dead).await;
    }
    worker.work(&client, 5).await;
    worker.check(&client).await;
}
