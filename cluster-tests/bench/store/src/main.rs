//! `tidepool-store-bench`: measures the store, and in the same run the machine and etcd.
//!
//! - Machines are noisy, so the important results are ratios: the compared systems alternate,
//!   and the median of all rounds is reported.
//! - Servers are real processes on loopback with their data on one file system. Clients run in this
//!   process.
//! - The store uses QUIC with mutual TLS. etcd uses HTTP/2 without TLS, and its clients talk
//!   directly to the leader. Both differences favour etcd.
//! - [`replicated`] measures several nodes, [`single`] one node and latencies, and [`peers`] a
//!   host's commit.

mod cluster;
mod etcd;
mod load;
mod peers;
mod process;
mod quic;
mod replicated;
mod single;
mod stats;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Parser;
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{ReportOptions, report_outcome, round};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Cluster;
use crate::quic::Quic;

const PARTS: [&str; 5] = ["replicated", "commits", "disk", "reads", "peers"];

/// Compares the store with etcd, the raw disk, plain QUIC, the latency of one sync and round trip,
/// restic and borg.
#[derive(Debug, Parser)]
#[command(name = "ops/bench store")]
pub(crate) struct Options {
    #[command(flatten)]
    output: ReportOptions,
    /// Run short rounds, to check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Number of rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Number of nodes of the replicated store and of etcd
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=5))]
    nodes: u64,
    /// Path of the etcd program
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    etcd: PathBuf,
    /// Measure the store without etcd
    #[arg(long)]
    no_etcd: bool,
    /// Measure a host's commit without restic and borg
    #[arg(long)]
    no_peers: bool,
    /// Parts to run. The part `peers` runs a sandbox, so it needs root
    #[arg(long, value_delimiter = ',', default_values = PARTS, value_parser = PARTS)]
    parts: Vec<String>,
    /// Directory for a temporary data directory
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
}

impl Options {
    fn has(&self, part: &str) -> bool {
        self.parts.iter().any(|p| p == part)
    }

    pub(crate) fn round_time(&self) -> Duration {
        Duration::from_millis(if self.quick { 500 } else { 3000 })
    }

    /// The maximum number of bytes that a round writes or reads.
    pub(crate) fn round_bytes(&self) -> u64 {
        if self.quick { 64 << 20 } else { 256 << 20 }
    }
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(quic::FLAG) {
        return quic::serve();
    }
    let options = Options::parse();
    let run_bench = || tokio::runtime::Runtime::new()?.block_on(run_until_signal(&options));
    report_outcome(run_bench().map(|()| true))
}

/// Ends the run on a signal like on an error, so that processes and files are removed.
async fn run_until_signal(options: &Options) -> Result<()> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    tokio::select! {
        result = run(options) => result,
        _ = term.recv() => bail!("ended by SIGTERM"),
        _ = int.recv() => bail!("interrupted"),
    }
}

fn print_result(what: &str, value: &Value) {
    println!("{what}: {value}");
}

async fn run(options: &Options) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("tp-store-bench-")
        .tempdir_in(&options.dir)
        .with_context(|| options.dir.display().to_string())?;
    let mut all = json!({"nodes": options.nodes, "rounds": options.rounds});
    if options.has("replicated") || options.has("commits") {
        measure_cluster(options, dir.path(), &mut all).await?;
    }
    if options.has("disk") || options.has("reads") {
        let at = dir.path().join("one");
        std::fs::create_dir(&at)?;
        eprintln!("one node beside the raw disk and QUIC");
        let cluster = Cluster::start(&at, 1).await?;
        let names = if options.has("disk") {
            let disk = single::measure_disk(&cluster, &at, options).await?;
            print_result("one node, 16 MiB batches", &disk.value);
            all["ratio_vs_raw_disk"] = json!(round(disk.ratio));
            all["disk"] = disk.value;
            disk.names
        } else {
            single::fill(&cluster, options).await?
        };
        if options.has("reads") {
            let quic = Quic::start().await?;
            let (value, ratio) = single::measure_reads(&cluster, &quic, &names, options).await?;
            print_result("reads", &value);
            all["read_ratio_vs_quic"] = json!(round(ratio));
            all["reads"] = value;
        }
    }
    if options.has("peers") {
        // The rig's client has a runtime of its own.
        let measure = || peers::measure(options, dir.path());
        let measured = std::thread::scope(|scope| scope.spawn(measure).join());
        let figures = measured.map_err(|_| anyhow!("the host has failed"))??;
        print_result("peers", &json!(figures));
        for (name, value) in figures {
            all[name] = value;
        }
    }
    if options.output.json {
        println!("{all}");
    }
    Ok(())
}

async fn measure_cluster(options: &Options, dir: &std::path::Path, all: &mut Value) -> Result<()> {
    let at = dir.join("many");
    std::fs::create_dir(&at)?;
    eprintln!("a cluster of {} nodes", options.nodes);
    let cluster = Cluster::start(&at, options.nodes as usize).await?;
    all["leads"] = json!(cluster.leads);
    if options.has("commits") {
        let quic = Quic::start().await?;
        let commits = single::measure_commits(&cluster, &quic, &at, options).await?;
        print_result("commits", &commits.value);
        all["commit_ms_p50"] = json!(round(commits.p50));
        all["commit_ms_p99"] = json!(round(commits.p99));
        all["commits"] = commits.value;
    }
    if !options.has("replicated") {
        return Ok(());
    }
    let mut written: f64 = 0.0;
    for (len, label) in [(64 << 10, "64k"), (1 << 20, "1m")] {
        eprintln!("replicated puts of {label} bodies");
        // The size in the label includes the frame.
        let len = len - load::FRAME_BYTES;
        ensure!(len > 0, "no body");
        let etcd = (!options.no_etcd).then_some(options.etcd.as_path());
        let peers = dir.join(format!("etcd-{label}"));
        std::fs::create_dir(&peers)?;
        let done = replicated::measure(&cluster, etcd, &peers, len, options).await?;
        std::fs::remove_dir_all(&peers)?;
        print_result(&format!("replicated puts, {label}"), &done.value);
        if let Some(ratio) = done.ratio {
            all[format!("ratio_vs_etcd_{label}")] = json!(round(ratio));
        }
        written = written.max(done.write_amplification);
        all[format!("replicated_{label}")] = done.value;
    }
    all["disk_bytes_per_replica_byte"] = json!(round(written));
    Ok(())
}
