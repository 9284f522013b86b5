//! A storm of events: one turn dirties far more inodes than the inspector can keep. It must report
//! that any file may have changed, and stay small and fast. `main` runs this as the part `storm`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::round;
use tidepool_inspector::{FileEffects, Inspector, InspectorOptions};

use crate::disk::BenchDisk;
use crate::kernel;
use crate::sandbox::{measure_cpu_us, start_sandbox};

/// The time between two calls of `Inspector::drain_logs`.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);

/// Creates this many files in one turn, with or without draining the kernel's logs meanwhile.
pub(crate) fn measure_storm(inodes: u64, drained: bool, processor: Option<usize>) -> Result<Value> {
    let dir = BenchDisk::create(inodes)?;
    std::fs::create_dir(dir.path().join("lower"))?;
    let mut sandbox = start_sandbox(dir, processor)?;
    let inspector = Inspector::load(&InspectorOptions::default())?;
    let slot = inspector.register(&sandbox.target()?)?;
    inspector.take(slot)?;
    let (resident, maps) = (kernel::resident_bytes()?, kernel::map_bytes()?);

    let stop = AtomicBool::new(false);
    let (cpu_us, slowest) = std::thread::scope(|scope| -> Result<_> {
        let drainer = scope.spawn(|| {
            let mut slowest = 0.0f64;
            while drained && !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                inspector.drain_logs();
                slowest = slowest.max(began.elapsed().as_secs_f64() * 1000.0);
                std::thread::sleep(DRAIN_INTERVAL);
            }
            slowest
        });
        let cpu_us = measure_cpu_us(&mut sandbox, &format!("storm {inodes}"));
        stop.store(true, Ordering::Relaxed);
        let slowest = drainer
            .join()
            .map_err(|_| anyhow::anyhow!("the thread that drains the logs failed"))?;
        Ok((cpu_us?, slowest))
    })?;
    let (resident_after, maps_after) = (kernel::resident_bytes()?, kernel::map_bytes()?);
    let began = Instant::now();
    let files = inspector.take(slot)?.files;
    let take_ms = began.elapsed().as_secs_f64() * 1000.0;
    let FileEffects::Everything { reason } = files else {
        anyhow::bail!("{inodes} inodes did not overflow");
    };

    // The next turn is exact again: `change` writes 20 files.
    sandbox.run("change 1")?;
    let began = Instant::now();
    let files = inspector.take(slot)?.files;
    let next_ms = began.elapsed().as_secs_f64() * 1000.0;
    ensure!(
        matches!(&files, FileEffects::Inodes(list) if (20..100).contains(&list.len())),
        "after the storm: {files:?}"
    );
    Ok(json!({
        "inodes": inodes,
        "drained": drained,
        "answer": reason,
        "storm_cpu_s": round(cpu_us as f64 / 1e6),
        "take_ms": round(take_ms),
        "slowest_drain_ms": round(slowest),
        "take_after_ms": round(next_ms),
        "process_grew_bytes": resident_after.saturating_sub(resident),
        "kernel_maps_bytes": maps_after,
        "kernel_maps_grew_bytes": maps_after.saturating_sub(maps),
    }))
}
