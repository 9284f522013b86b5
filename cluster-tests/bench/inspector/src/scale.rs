//! Costs by number of sandboxes: one works, all others are idle. `main` runs this as the part
//! `scale`.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{quantile, round};
use tidepool_inspector::{
    FileEffects, Inspector, InspectorOptions, SandboxSlot, Target, pid_ns_inode,
};

use crate::disk::BenchDisk;
use crate::idle::{IdleSandboxes, PROCESSES};
use crate::sandbox::{BenchSandbox, measure_cpu_us, start_sandbox};
use crate::stats::estimate;

/// Numbers of sandboxes, including the working one.
pub(crate) const COUNTS: [u32; 4] = [1, 16, 64, 256];
/// The workloads whose processor time is compared.
const WORK: [&str; 2] = ["writes 100000", "starts 500"];

/// Measures the costs with `count` sandboxes.
pub(crate) fn measure_scale(
    count: u32,
    turns: u32,
    rounds: u32,
    processor: Option<usize>,
) -> Result<Value> {
    let dir = BenchDisk::create(0)?;
    std::fs::create_dir(dir.path().join("lower"))?;
    let mut sandbox = start_sandbox(dir, processor)?;
    sandbox.run("idle 4")?;
    let idle = IdleSandboxes::start(count - 1)?;

    let inspector = Inspector::load(&InspectorOptions::default())?;
    let slots = register_all(&inspector, &sandbox, &idle)?;
    let working = slots[0];
    for slot in &slots {
        inspector.take(*slot)?;
    }
    let (mut tasks, mut takes, mut clean) = (Vec::new(), Vec::new(), Vec::new());
    // Expect 5 tasks, the first process and its 4 sleepers, and the 20 files that `change` writes.
    for turn in 0..turns {
        sandbox.run(&format!("change {turn}"))?;
        let began = Instant::now();
        let table = inspector.tasks(working)?;
        tasks.push(elapsed_ms(began));
        ensure!(table.tasks.len() == 5, "{} tasks", table.tasks.len());
        let began = Instant::now();
        let files = inspector.take(working)?.files;
        takes.push(elapsed_ms(began));
        ensure!(
            matches!(&files, FileEffects::Inodes(list) if list.len() >= 20),
            "{files:?}"
        );
        sandbox.run("nothing")?;
        let began = Instant::now();
        let table = inspector.tasks(working)?;
        let files = inspector.take(working)?.files;
        clean.push(elapsed_ms(began));
        ensure!(table.tasks.len() == 5 && files.is_none(), "{files:?}");
    }
    slots.iter().for_each(|slot| inspector.unregister(*slot));
    sandbox.run("clean")?;

    let mut ratios = serde_json::Map::new();
    for line in WORK {
        let mut ratio = Vec::new();
        for round in 0..rounds {
            // Without and with the probes.
            let mut cpu = [0.0; 2];
            // Forwards and backwards, so that a steady drift affects both equally.
            for half in [0, 1, 1, 0] {
                let with = (round + half) % 2;
                sandbox.dir().sync()?;
                // Both cases attach the probes, for the same effect on caches. Unregistering all
                // slots detaches them again; a second `unregister` of a slot does nothing.
                let attached = register_all(&inspector, &sandbox, &idle)?;
                if with == 0 {
                    attached.iter().for_each(|slot| inspector.unregister(*slot));
                }
                cpu[with as usize] += measure_cpu_us(&mut sandbox, line)? as f64;
                attached.iter().for_each(|slot| inspector.unregister(*slot));
                sandbox.run("clean")?;
            }
            ratio.push(cpu[1] / cpu[0]);
        }
        let e = estimate(&ratio);
        let name = line.split(' ').next().unwrap_or_default();
        ratios.insert(
            name.into(),
            json!({"median": round(e.median), "low": round(e.low), "high": round(e.high)}),
        );
    }
    let of =
        |v: &[f64]| json!({"ms_p50": round(quantile(v, 0.5)), "ms_p99": round(quantile(v, 0.99))});
    Ok(json!({
        "sandboxes": count,
        "resting_processes": (count - 1) * PROCESSES,
        "tasks": of(&tasks),
        "take": of(&takes),
        "clean_turn": of(&clean),
        "cpu_ratio": ratios,
    }))
}

fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

/// Registers all sandboxes, the working one first.
fn register_all(
    inspector: &Inspector,
    sandbox: &BenchSandbox,
    idle: &IdleSandboxes,
) -> Result<Vec<SandboxSlot>> {
    let mut slots = vec![inspector.register(&sandbox.target()?)?];
    for init in &idle.inits {
        slots.push(inspector.register(&Target {
            pid_ns_inode: pid_ns_inode(*init)?,
            // Idle sandboxes have no upper and write nothing, so they borrow this one.
            upper_dir: sandbox.upper(),
        })?);
    }
    Ok(slots)
}
