//! The default mode of the bench: times commands, creations and file transfers on one host.
//! Commands alternate with `runc exec`, and transfers with a copy on the disk, as baselines.

use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::{Value, json};
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::figures::round;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{TestHost, run_command};
use tidepool_proto::api::CreateSandbox;

use crate::timing::{Timings, run_turn};

const CREATIONS: usize = 15;
const TRANSFERS: usize = 5;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Commands to run.
    #[arg(long, default_value_t = 200)]
    execs: usize,
    /// Size of each transferred file of random bytes, in MB.
    #[arg(long, default_value_t = 256)]
    file_mb: u64,
}

#[derive(Default)]
struct Transfers {
    /// A copy on the host, with its sync.
    disk: Timings,
    /// Includes the commit.
    upload: Timings,
    download: Timings,
}

pub(crate) fn measure(options: &Options, stop: &AtomicBool) -> Result<Value> {
    let rounds = |count| (0..count).take_while(|_| !stop.load(Ordering::Relaxed));
    let host = TestHost::new();
    let api = Api::new(host.socket())?;
    let (mut exec, mut runc, mut create) = <(Timings, Timings, Timings)>::default();

    eprintln!("commands");
    // runc knows the filter of system calls only for a daemon's first container.
    let (program, plain) = (find_runc()?, id_of(&host.create("plain")));
    host.create("api");
    let root = host.state().join("run/runc").display().to_string();
    for _ in rounds(options.execs) {
        exec.measure(|| run_turn(&api, "api", &["/bin/true"]))?;
        runc.measure(|| run_command(&program, &["--root", &root, "exec", &plain, "/bin/true"]));
    }
    eprintln!("creations");
    for n in rounds(CREATIONS) {
        create.measure(|| create_and_run_turn(&api, &format!("new-{n}")))?;
    }
    eprintln!("transfers");
    let mut transfers = Transfers::default();
    for _ in rounds(TRANSFERS) {
        transfers.measure_round(&host, options.file_mb)?;
    }
    let rate = |times: &Timings| round(options.file_mb as f64 * 1000.0 / times.percentile(50));
    Ok(json!({
        "exec_ms_p50": exec.percentile(50),
        "exec_ms_p99": exec.percentile(99),
        "runc_exec_ms_p50": runc.percentile(50),
        "exec_ratio_vs_runc": round(exec.percentile(50) / runc.percentile(50)),
        "create_ms_p50": create.percentile(50),
        "upload_mb_s": rate(&transfers.upload),
        "download_mb_s": rate(&transfers.download),
        "disk_mb_s": rate(&transfers.disk),
    }))
}

/// Finds the runc that the daemon takes.
fn find_runc() -> Result<String> {
    let installed = |_| std::env::var("TIDEPOOL_CACHE").map(|cache| format!("{cache}/runc/runc"));
    std::env::var("TIDEPOOL_RUNC")
        .or_else(installed)
        .context("run this bench by `ops/bench api`")
}

fn create_and_run_turn(api: &Api, name: &str) -> Result<()> {
    let request = CreateSandbox {
        name: name.into(),
        image: "small".into(),
        ..CreateSandbox::default()
    };
    api.ask(calls::create_sandbox(&request))?;
    run_turn(api, name, &["/bin/true"]).map(drop)
}

impl Transfers {
    /// Copies a file that the store has never seen: on the disk, into a sandbox, and out again.
    fn measure_round(&mut self, host: &TestHost, file_mb: u64) -> Result<()> {
        let dir = tempfile::tempdir_in("/var/tmp")?;
        let [source, copy, back] =
            ["source", "copy", "back"].map(|name| dir.path().join(name).display().to_string());
        let mut random = File::open("/dev/urandom")?.take(file_mb * 1_000_000);
        io::copy(&mut random, &mut File::create(&source)?)?;
        host.exec("api", "rm -f /file");
        run_command("sync", &["-f", &source]);
        self.disk
            .measure(|| std::fs::copy(&source, &copy).and(File::open(&copy)?.sync_all()))?;
        self.upload
            .measure(|| host.cli(["cp", &source, "api:/file"]).json());
        self.download
            .measure(|| host.cli(["cp", "api:/file", &back]).json());
        run_command("cmp", &[source, back]);
        Ok(())
    }
}
