//! The part `replicated` of the bench: durable puts to the store and to an etcd cluster of the same
//! size, in alternating rounds.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{median, quantile, round};

use crate::Options;
use crate::cluster::Cluster;
use crate::etcd::Etcd;
use crate::load::{Putter, Round, make_body, run_round};
use crate::process::{Cost, Process};
use crate::stats::{rate, ratios};

const CLIENTS: usize = 8;
/// How long servers still write after a round: the store's index, etcd's database.
const WRITE_BACK: Duration = Duration::from_secs(2);

/// All rounds of one system.
#[derive(Default)]
struct Totals {
    rates: Vec<f64>,
    latencies: Vec<f64>,
    bytes: u64,
    cost: Cost,
}

impl Totals {
    fn add(&mut self, done: Round, cost: Cost) {
        self.rates.push(rate(done.bytes, done.took));
        self.latencies.extend(done.latencies);
        self.bytes += done.bytes;
        self.cost.add(cost);
    }

    /// Returns the bytes written to disk for each byte of a replica.
    fn write_amplification(&self, replicas: usize) -> f64 {
        self.cost.written as f64 / (self.bytes * replicas as u64) as f64
    }

    fn json(&self, replicas: usize) -> Value {
        json!({
            "mb_s": round(median(&self.rates)),
            "rounds_mb_s": self.rates.iter().map(|r| round(*r)).collect::<Vec<_>>(),
            "puts": self.latencies.len(),
            "p50_ms": round(quantile(&self.latencies, 0.5)),
            "p99_ms": round(quantile(&self.latencies, 0.99)),
            "cpu_s_per_gb": round(self.cost.cpu_s / (self.bytes as f64 / 1e9)),
            "disk_bytes_per_replica_byte": round(self.write_amplification(replicas)),
        })
    }
}

/// The results for one body size.
pub(crate) struct Replicated {
    pub(crate) value: Value,
    /// The store's rate divided by etcd's, or `None` in a run without etcd.
    pub(crate) ratio: Option<f64>,
    pub(crate) write_amplification: f64,
}

async fn run_measured_round(
    putters: &mut Vec<Putter>,
    nodes: &[Process],
    options: &Options,
) -> Result<(Round, Cost)> {
    let before = Cost::of(nodes)?;
    let done = run_round(
        putters,
        options.round_time(),
        options.round_bytes() / CLIENTS as u64,
    )
    .await?;
    tokio::time::sleep(WRITE_BACK).await;
    Ok((done, Cost::of(nodes)?.since(before)))
}

/// Measures puts of bodies of `len` bytes without their frame. Without `etcd_program` only the
/// store runs.
pub(crate) async fn measure(
    cluster: &Cluster,
    etcd_program: Option<&Path>,
    etcd_dir: &Path,
    len: usize,
    options: &Options,
) -> Result<Replicated> {
    let bytes = make_body(len);
    let mut store_putters = Vec::new();
    for _ in 0..CLIENTS {
        store_putters.push(Putter::store(cluster.client().await?, bytes.clone()));
    }
    let etcd = match etcd_program {
        Some(program) => Some(Etcd::start(program, etcd_dir, cluster.nodes.len()).await?),
        None => None,
    };
    let mut etcd_putters = Vec::new();
    if let Some(etcd) = &etcd {
        for _ in 0..CLIENTS {
            etcd_putters.push(Putter::etcd(etcd.client().await?, bytes.clone()));
        }
    }
    // Open connections, create files and fill caches.
    let warm = Duration::from_millis(500);
    run_round(&mut store_putters, warm, u64::MAX).await?;
    run_round(&mut etcd_putters, warm, u64::MAX).await?;
    tokio::time::sleep(WRITE_BACK).await;
    let (mut store, mut other) = (Totals::default(), Totals::default());
    for number in 0..options.rounds {
        // The systems take turns at going first.
        let store_first = number % 2 == 0;
        for is_store in [store_first, !store_first] {
            if is_store {
                let measured = run_measured_round(&mut store_putters, &cluster.nodes, options);
                let (done, cost) = measured.await?;
                store.add(done, cost);
            } else if let Some(etcd) = &etcd {
                let measured = run_measured_round(&mut etcd_putters, &etcd.nodes, options);
                let (done, cost) = measured.await?;
                other.add(done, cost);
            }
        }
    }
    let replicas = cluster.nodes.len();
    let ratio = etcd
        .is_some()
        .then(|| median(&ratios(&store.rates, &other.rates)));
    let mut value = json!({"body_bytes": len, "clients": CLIENTS, "nodes": replicas, "store": store.json(replicas)});
    if let Some(ratio) = ratio {
        value["etcd"] = other.json(replicas);
        value["ratio"] = json!(round(ratio));
    }
    Ok(Replicated {
        value,
        ratio,
        write_amplification: store.write_amplification(replicas),
    })
}
