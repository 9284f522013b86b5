//! The part `peers`: a host commits a file to its own store, and the backup programs that users
//! know store the same file. Each of them cuts, compresses and encrypts the file, and begins empty.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::figures::{median, round};
use tidepool_cluster_tests::{TestHost, build_rootfs, rootfs};
use tidepool_proto::api::files::FileQuery;

use crate::Options;
use crate::process::TICKS_PER_SECOND;

/// The shell commands with which a peer makes a repository in `$R`, and stores the file `$F`.
const PEERS: [(&str, &str, &str); 2] = [
    (
        "restic",
        "restic -q -r \"$R\" init",
        "restic -q -r \"$R\" backup \"$F\"",
    ),
    (
        "borg",
        "borg init -e repokey \"$R\"",
        "borg create -C zstd,1 \"$R::file\" \"$F\"",
    ),
];

/// The seconds of the whole machine's CPUs, and of the clock.
struct Times {
    cpu: f64,
    wall: f64,
}

/// Returns the figures, which are named `peers_INPUT_PROGRAM_cpu_s` and `..._wall_s`.
pub(crate) fn measure(options: &Options, dir: &Path) -> Result<Map<String, Value>> {
    let (file, mut figures) = (dir.join("input"), Map::new());
    let peers = if options.no_peers { &[][..] } else { &PEERS };
    for input in ["random", "root"] {
        eprintln!("a commit of the input {input}, beside backup programs");
        write_input(input, &file, options.quick)?;
        let mut samples = Vec::new();
        for _ in 0..options.rounds {
            samples.push(("tidepool", commit_file(&file)?));
            for (name, init, store) in peers {
                samples.push((*name, store_with_peer(init, store, &file, dir)?));
            }
        }
        for name in peers.iter().map(|peer| peer.0).chain(["tidepool"]) {
            let own = || samples.iter().filter(|(program, _)| *program == name);
            let cpu = median(&Vec::from_iter(own().map(|(_, times)| times.cpu)));
            let wall = median(&Vec::from_iter(own().map(|(_, times)| times.wall)));
            figures.insert(format!("peers_{input}_{name}_cpu_s"), json!(round(cpu)));
            figures.insert(format!("peers_{input}_{name}_wall_s"), json!(round(wall)));
        }
        let bytes = fs::metadata(&file)?.len();
        figures.insert(format!("peers_{input}_bytes"), json!(bytes));
    }
    Ok(figures)
}

fn write_input(input: &str, file: &Path, is_quick: bool) -> Result<()> {
    if input == "random" {
        let bytes = if is_quick { 8_000_000 } else { 1_000_000_000 };
        let mut random = File::open("/dev/urandom")?.take(bytes);
        io::copy(&mut random, &mut File::create(file)?)?;
        return Ok(());
    }
    // The host has the lean root as its image, and must not know the chunks of a whole run.
    let root = match is_quick {
        true => rootfs().join("etc"),
        false => build_rootfs("small"),
    };
    let mut tar = Command::new("tar");
    run(tar.arg("-cf").arg(file).arg("-C").arg(root).arg("."))
}

fn commit_file(file: &Path) -> Result<Times> {
    let host = TestHost::new();
    host.create("box");
    let query = FileQuery {
        path: "/file".into(),
        defer: true,
        ..FileQuery::default()
    };
    let content = fs::read(file)?.into();
    host.api().ask(calls::write_file("box", &query, content))?;
    time_work(|| {
        host.exec("box", "true");
        Ok(())
    })
}

fn store_with_peer(init: &str, store: &str, file: &Path, dir: &Path) -> Result<Times> {
    let home = tempfile::tempdir_in(dir)?;
    let run_script = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env("F", file);
        shell.env("HOME", home.path());
        shell.env("R", home.path().join("repository"));
        run(shell.envs(["RESTIC_PASSWORD", "BORG_PASSPHRASE"].map(|name| (name, "bench"))))
    };
    run_script(init)?;
    time_work(|| run_script(store))
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {said}");
    Ok(())
}

fn time_work(work: impl FnOnce() -> Result<()>) -> Result<Times> {
    rustix::fs::sync();
    let (before, begun) = (read_machine_cpu_s()?, Instant::now());
    work()?;
    let wall = begun.elapsed().as_secs_f64();
    // A peer may leave its writes to the kernel.
    rustix::fs::sync();
    let cpu = read_machine_cpu_s()? - before;
    Ok(Times { cpu, wall })
}

fn read_machine_cpu_s() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks = stat.split_whitespace().skip(1).take(7).map(str::parse);
    let ticks: Vec<f64> = ticks.collect::<Result<_, _>>()?;
    let [user, nice, system, _idle, _iowait, irq, softirq] = ticks[..] else {
        anyhow::bail!("/proc/stat has too few times");
    };
    Ok((user + nice + system + irq + softirq) / TICKS_PER_SECOND)
}
