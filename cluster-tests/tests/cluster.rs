//! A store cluster under load keeps every acknowledged turn through any single failure.

use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tidepool_cluster_tests::CommandOutput;
use tidepool_cluster_tests::cluster::{TestCluster, wait_until_settled};
use tidepool_cluster_tests::load::{AcknowledgedTurns, Load, put_and_read_back};
use tidepool_cluster_tests::random::Random;
use tidepool_proto::NodeId;
use tidepool_proto::api::store::RunGc;
use tidepool_proto::cluster::NodeState;
use tidepool_store_client::Client;
use tidepool_store_client::operator::gc::run_gc;
use tokio::runtime::Runtime;

const SHARDS: u32 = 4;
const REPLICAS: usize = 3;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster and a runtime for its clients.
struct Cluster {
    clients: Runtime,
    nodes: TestCluster,
    /// Only one cluster at a time: several on a small machine are too slow to elect leaders.
    _lock: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Prepares `hosts` hosts and starts a node on the first.
    fn new(hosts: u64) -> Self {
        static ONE_CLUSTER: Mutex<()> = Mutex::new(());
        let lock = ONE_CLUSTER.lock().unwrap_or_else(PoisonError::into_inner);
        let nodes = TestCluster::new(hosts, SHARDS);
        Self {
            clients: nodes.client_runtime(),
            nodes,
            _lock: lock,
        }
    }

    /// Prepares `hosts` hosts, starts `members` nodes and waits until they are settled.
    fn start(hosts: u64, members: u64) -> Self {
        let mut cluster = Self::new(hosts);
        for n in 2..=members {
            cluster.nodes.join(n);
        }
        cluster.settle(&(1..=members).collect::<Vec<_>>());
        cluster
    }

    /// Runs a task on the clients' host.
    fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> T {
        self.clients.block_on(self.clients.spawn(task)).unwrap()
    }

    fn settle(&self, members: &[u64]) {
        let (config, members) = (self.nodes.client_config("operator"), members.to_vec());
        self.run(async move {
            let client = Client::connect(config).await.unwrap();
            wait_until_settled(&client, &members, SHARDS, REPLICAS).await;
        });
    }

    fn start_load(&self, writers: u64) -> Load {
        let config = self.nodes.client_config("host");
        self.run(async move { Load::start(&config, writers).await })
    }

    fn check(&self, turns: &Arc<AcknowledgedTurns>) {
        let (config, turns) = (self.nodes.client_config("host"), turns.clone());
        self.run(async move {
            let client = Client::connect(config).await.unwrap();
            turns.check(&client).await;
        });
    }

    fn finish(&self, load: Load) -> Arc<AcknowledgedTurns> {
        Arc::new(self.run(load.finish()))
    }

    /// Runs a whole collection. A change of leaders can end one early, so it tries again.
    fn collect_garbage(&self) {
        let config = self.nodes.client_config("operator");
        let request = RunGc {
            grace_ms: Some(0),
            dry_run: false,
        };
        self.run(async move {
            let (client, began) = (Client::connect(config).await.unwrap(), Instant::now());
            loop {
                match run_gc(&client, &request).await {
                    Ok(report) if report.error.is_none() => return,
                    failure => assert!(began.elapsed() < PROGRESS_TIMEOUT, "{failure:?}"),
                }
            }
        });
    }

    /// Removes a node that is lost for good.
    fn remove_lost_node(&self, n: u64) {
        let config = self.nodes.client_config("operator");
        self.run(async move {
            let client = Client::connect(config).await.unwrap();
            // `true` removes the node although it still has replicas.
            let removed = client.change_node(NodeId(n), NodeState::Removed, true);
            removed.await.unwrap();
        });
    }
}

fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

/// Waits until the writers together have committed this many further turns.
fn wait_for_turns(load: &Load, more: u64) {
    let (from, began) = (load.counts().0, Instant::now());
    while load.counts().0 < from + more {
        assert!(!load.has_failed());
        assert!(began.elapsed() < PROGRESS_TIMEOUT, "no progress");
        sleep_ms(50);
    }
}

/// Waits until each writer has committed this many further turns.
fn wait_for_turns_of_each_writer(load: &Load, more: u64) {
    let (from, began) = (load.turns_by_writer(), Instant::now());
    let behind = |load: &Load| {
        let now = load.turns_by_writer();
        now.iter().zip(&from).any(|(n, f)| *n < f + more)
    };
    while behind(load) {
        assert!(!load.has_failed());
        assert!(began.elapsed() < PROGRESS_TIMEOUT, "no progress");
        sleep_ms(50);
    }
}

/// Returns the number of faults: `TIDEPOOL_ROUNDS` if set, else 100 with `TIDEPOOL_LONG`, else 10.
fn fault_rounds() -> u64 {
    let set = std::env::var("TIDEPOOL_ROUNDS").ok();
    let long = std::env::var_os("TIDEPOOL_LONG").is_some();
    set.and_then(|s| s.parse().ok())
        .unwrap_or(if long { 100 } else { 10 })
}

/// Causes a random fault and ends it. Returns a description.
fn cause_fault(nodes: &mut TestCluster, random: &mut Random, members: u64) -> String {
    let n = random.below(members) + 1;
    // Any member but `n`.
    let other = (n + random.below(members - 1)) % members + 1;
    let ms = 500 + random.below(2500);
    match random.below(7) {
        0 => {
            nodes.kill(n);
            sleep_ms(ms);
            nodes.start(n);
            format!("node {n} killed, started after {ms} ms")
        }
        1 => {
            nodes.kill(n);
            nodes.start(n);
            format!("node {n} killed, started immediately")
        }
        2 => {
            nodes.pause(n);
            sleep_ms(ms);
            nodes.resume(n);
            format!("node {n} paused for {ms} ms")
        }
        3 => {
            nodes.isolate(n);
            sleep_ms(ms);
            nodes.network().heal();
            format!("node {n} isolated for {ms} ms")
        }
        4 => {
            nodes.network().drop_packets(n, other);
            sleep_ms(ms);
            nodes.network().heal();
            format!("packets from node {n} to {other} dropped for {ms} ms")
        }
        5 => {
            nodes.network().drop_random_packets(n, 30);
            sleep_ms(ms);
            nodes.network().heal();
            format!("30 % of the packets to node {n} dropped for {ms} ms")
        }
        _ => {
            nodes.terminate(n);
            nodes.start(n);
            format!("node {n} restarted")
        }
    }
}

#[test]
fn acknowledged_turns_survive_random_faults() {
    let mut random = Random::from_env("TIDEPOOL_SEED");
    let mut cluster = Cluster::start(3, 3);
    let load = cluster.start_load(3);
    for round in 1..=fault_rounds() {
        let fault = cause_fault(&mut cluster.nodes, &mut random, 3);
        assert!(!load.has_failed(), "round {round}: {fault}");
        for n in 1..=3 {
            let ended = cluster.nodes.has_ended(n);
            assert!(!ended, "round {round}: {fault}: node {n} ended");
        }
        sleep_ms(random.below(1500));
        let (turns, reads) = load.counts();
        eprintln!("round {round}: {fault}; {turns} turns, {reads} read back");
    }
    let turns = cluster.finish(load);
    cluster.settle(&[1, 2, 3]);
    assert!(turns.count() > 0);
    // Each pair of nodes has all turns without the third.
    for dead in 1..=3 {
        cluster.nodes.kill(dead);
        cluster.check(&turns);
        cluster.nodes.start(dead);
        cluster.settle(&[1, 2, 3]);
    }
    eprintln!("{} turns", turns.count());
}

#[test]
fn two_of_five_nodes_lost_one_after_the_other_are_replaced_under_load() {
    let mut random = Random::from_env("TIDEPOOL_SEED");
    let mut cluster = Cluster::start(7, 5);
    let load = cluster.start_load(2);
    sleep_ms(2000);
    // Each shard has three replicas, so the second loss must wait for the first replacement.
    let mut alive: Vec<u64> = (1..=5).collect();
    for new in [6, 7] {
        let dead = alive.remove(random.below(alive.len() as u64) as usize);
        cluster.nodes.kill(dead);
        sleep_ms(1000);
        cluster.nodes.join(new);
        alive.push(new);
        cluster.remove_lost_node(dead);
        cluster.settle(&alive);
        assert!(!load.has_failed());
        eprintln!("node {dead} replaced by {new}: {:?}", load.counts());
    }
    let turns = cluster.finish(load);
    cluster.check(&turns);
    assert!(turns.count() > 0);
    eprintln!("{} turns", turns.count());
}

#[test]
fn node_with_a_damaged_database_refuses_to_start_and_is_replaced_under_load() {
    let mut cluster = Cluster::start(4, 3);
    let load = cluster.start_load(2);
    wait_for_turns(&load, 20);
    // A clean shutdown writes the database's tables (`.sst` files) to disk.
    cluster.nodes.terminate(2);
    let mut tables = 0;
    for entry in std::fs::read_dir(cluster.nodes.data(2).join("db")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|e| e == "sst") {
            let mut bytes = std::fs::read(&path).unwrap();
            let damaged = bytes.len() / 4 * 3;
            bytes[..damaged].iter_mut().for_each(|b| *b ^= 0x55);
            std::fs::write(&path, bytes).unwrap();
            tables += 1;
        }
    }
    assert!(tables > 0);
    let log = cluster.nodes.expect_failed_start(2);
    assert!(log.to_lowercase().contains("corrupt"), "{log}");
    wait_for_turns(&load, 5);
    cluster.nodes.join(4);
    cluster.remove_lost_node(2);
    cluster.settle(&[1, 3, 4]);
    let turns = cluster.finish(load);
    cluster.nodes.kill(1);
    cluster.check(&turns);
}

#[test]
fn node_with_a_full_disk_blocks_no_writer_and_catches_up() {
    let mut cluster = Cluster::new(3);
    cluster.nodes.add_disk(3, 256);
    cluster.nodes.join(2);
    cluster.nodes.join(3);
    cluster.settle(&[1, 2, 3]);
    let load = cluster.start_load(2);
    wait_for_turns(&load, 5);
    let ballast = cluster.nodes.data(3).join("ballast");
    let filled = Command::new("dd")
        .env("LC_ALL", "C")
        .args(["if=/dev/zero", "bs=1M"])
        .arg(format!("of={}", ballast.display()))
        .output()
        .unwrap();
    CommandOutput::from(filled).assert_refused(1, "No space left on device");
    wait_for_turns(&load, 100);
    assert!(!cluster.nodes.has_ended(3), "a full disk ended the node");
    std::fs::remove_file(&ballast).unwrap();
    let turns = cluster.finish(load);
    cluster.settle(&[1, 2, 3]);
    // The full disk starts a collection in some runs only.
    cluster.collect_garbage();
    // Node 3 has all turns, so another node is not needed.
    cluster.nodes.kill(1);
    cluster.check(&turns);
}

#[test]
fn requests_during_the_death_of_a_leader_complete() {
    const MEASURED: [&str; 4] = [
        "commit after a kill",
        "read after a kill",
        "commit after a start",
        "read after a start",
    ];
    let mut cluster = Cluster::start(3, 3);
    let load = cluster.start_load(4);
    wait_for_turns(&load, 20);
    let mut stalls: [Vec<Duration>; 4] = Default::default();
    let is_long = std::env::var_os("TIDEPOOL_LONG").is_some();
    for round in 0..if is_long { 10 } else { 3 } {
        // In a settled cluster each node usually leads some groups.
        let n = round % 3 + 1;
        // Discard the times from before the kill.
        load.take_longest();
        cluster.nodes.kill(n);
        sleep_ms(4000);
        wait_for_turns_of_each_writer(&load, 3);
        let killed = load.take_longest();
        eprintln!("node {n} killed: longest commit and read {killed:?}");
        cluster.nodes.start(n);
        cluster.settle(&[1, 2, 3]);
        wait_for_turns_of_each_writer(&load, 3);
        let started = load.take_longest();
        eprintln!("node {n} started: longest commit and read {started:?}");
        for (all, one) in stalls.iter_mut().zip(killed.into_iter().chain(started)) {
            all.push(one);
        }
    }
    for (what, mut all) in MEASURED.into_iter().zip(stalls) {
        all.sort_unstable();
        let median = all[all.len() / 2];
        eprintln!("longest {what}: median {median:?}, all {all:?}");
    }
    let turns = cluster.finish(load);
    cluster.check(&turns);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn upload_over_a_slow_link_is_not_timed_out() {
    let cluster = Cluster::start(3, 3);
    // Each node gets its part of the 4 MiB in one request, which outlasts any answer timeout.
    cluster.nodes.limit_client_bandwidth(2400);
    let mut config = cluster.nodes.client_config("host");
    config.deadline = Duration::from_secs(180);
    cluster.run(async move {
        let client = Client::connect(config).await.unwrap();
        let began = Instant::now();
        put_and_read_back(&client, 64).await;
        eprintln!("4 MiB took {:?}", began.elapsed());
    });
}
