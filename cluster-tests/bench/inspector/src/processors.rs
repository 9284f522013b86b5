//! Reserves a processor for workloads, and reads the processor time of the whole machine. `main`
//! reserves, `sandbox` pins, and `compare` reads.

use std::fs;

use anyhow::{Context, Result};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Returns the last processor that this process may use, if it has several.
fn last_processor() -> Result<Option<usize>> {
    let all = list_allowed_processors()?;
    Ok((all.len() > 1).then(|| all[all.len() - 1]))
}

/// Reserves the last processor for workloads. This process and its children use the others.
/// Returns `None` if there is only one processor.
pub(crate) fn reserve_one() -> Result<Option<usize>> {
    let Some(own) = last_processor()? else {
        eprintln!("only one processor: workloads share it with this program");
        return Ok(None);
    };
    let mut rest = list_allowed_processors()?;
    rest.retain(|cpu| *cpu != own);
    pin_to(None, &rest)?;
    Ok(Some(own))
}

/// Restricts a thread and its future children to these processors. No id means this thread.
pub(crate) fn pin_to(thread: Option<Pid>, cpus: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    cpus.iter().for_each(|cpu| set.set(*cpu));
    sched_setaffinity(thread, &set).with_context(|| format!("processors {cpus:?}"))
}

fn list_allowed_processors() -> Result<Vec<usize>> {
    let set = sched_getaffinity(None)?;
    Ok((0..CpuSet::MAX_CPU)
        .filter(|cpu| set.is_set(*cpu))
        .collect())
}

/// Time since boot in milliseconds, summed over all processors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MachineTime {
    pub(crate) busy: f64,
    /// Stolen by the hypervisor.
    pub(crate) stolen: f64,
}

impl MachineTime {
    pub(crate) fn now() -> Result<Self> {
        let text = fs::read_to_string("/proc/stat")?;
        let line = text.lines().next().context("an empty /proc/stat")?;
        let fields: Vec<f64> = line
            .split_whitespace()
            .skip(1)
            .filter_map(|f| f.parse().ok())
            .collect();
        // user, nice, system, idle, iowait, irq, softirq, steal; in hundredths of a second.
        let of = |which: &[usize]| -> f64 {
            let some = which.iter().filter_map(|i| fields.get(*i));
            some.sum::<f64>() * 10.0
        };
        Ok(Self {
            busy: of(&[0, 1, 2, 5, 6]),
            stolen: of(&[7]),
        })
    }
}
