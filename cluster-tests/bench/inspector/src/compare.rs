//! Processor time of workloads with and without the probes. `main` runs this as the part
//! `workloads`.
//!
//! The difference is below 1 %, and the noise of a machine is many times that. Therefore:
//!
//! - Each workload runs in slices of about a second, on its own processor and file system.
//! - A round has six slices: without the probes, with them, without them again, then the same in
//!   reverse (A B C C B A). A steady drift then affects all three equally. The order rotates.
//! - Before each slice, also those without probes, the disk is synced and the probes are attached.
//!   A slice without probes detaches them again before it runs.
//! - The ratio of a round compares the slices with probes to the mean of all slices without. The
//!   ratio of the two kinds of slices without probes is the noise.
//! - Some rounds have one more slice under the reference tracer.
//!
//! In a last slice the kernel counts the runs and the time of each eBPF program. These include
//! runs for other processes of the machine, so the result also says how busy those were.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{median, round};
use tidepool_inspector::{FileEffects, Inspector, InspectorOptions};

use crate::disk::BenchDisk;
use crate::kernel::{self, Runs};
use crate::processors::MachineTime;
use crate::sandbox::{BenchSandbox, measure_cpu_us, start_sandbox};
use crate::stats::{Estimate, estimate};
use crate::tracer::Tracer;
use crate::workloads::{Workload, prepare};

/// How a slice runs: without or with the probes, or under the reference tracer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Without,
    With,
    /// Without the probes too; the difference from `Without` is the noise.
    Again,
    Reference,
}

const MODES: [Mode; 4] = [Mode::Without, Mode::With, Mode::Again, Mode::Reference];

/// The orders for the first half of a round, used in rotation. The second half is the reverse.
const ORDERS: [[Mode; 3]; 3] = [
    [Mode::Without, Mode::With, Mode::Again],
    [Mode::With, Mode::Again, Mode::Without],
    [Mode::Again, Mode::Without, Mode::With],
];

/// Each fourth round has a slice under the reference tracer.
const REFERENCE_EVERY: u32 = 4;

/// The results of one workload.
#[derive(Clone, Debug)]
pub(crate) struct Compared {
    pub(crate) workload: Workload,
    pub(crate) rounds: u32,
    /// Medians of processor time in milliseconds, in the order of [`MODES`].
    cpu_ms: [f64; 4],
    /// `With` relative to the mean of `Without` and `Again`.
    pub(crate) ratio: Estimate,
    /// `Again` relative to `Without`.
    pub(crate) noise: Estimate,
    /// `Reference` relative to the mean of `Without` and `Again`.
    pub(crate) reference: Estimate,
    /// Processor time of other processes, and time stolen by the hypervisor, relative to the
    /// slices.
    others: f64,
    stolen: f64,
    /// Processor time of other processes during the counted slice, relative to that slice.
    others_counted: f64,
    /// Received and lost records of the tracer in its last slice.
    traced: (u64, u64),
    /// Dirty inodes of the last `With` slice whose reading listed inodes; 0 if none did.
    dirty: u64,
    /// Processor time of the slice in which the kernel counted `programs`.
    counted_ms: f64,
    programs: BTreeMap<String, Runs>,
}

impl Compared {
    /// Returns the time in eBPF programs relative to the rest of the slice.
    pub(crate) fn inside(&self) -> f64 {
        let seconds: f64 = self.programs.values().map(|r| r.time.as_secs_f64()).sum();
        seconds * 1e3 / (self.counted_ms - seconds * 1e3)
    }

    pub(crate) fn json(&self) -> Value {
        let estimate = |e: Estimate| json!({"median": round(e.median), "low": round(e.low), "high": round(e.high)});
        let programs: BTreeMap<&str, Value> = self
            .programs
            .iter()
            .filter(|(_, r)| r.count > 0)
            .map(|(name, r)| {
                let ns = r.time.as_nanos() as f64 / r.count as f64;
                let value = json!({"runs": r.count, "ns_each": ns.round(), "ms": round(r.time.as_secs_f64() * 1e3)});
                (name.as_str(), value)
            })
            .collect();
        json!({
            "rounds": self.rounds,
            "without_ms": round(self.cpu_ms[0]),
            "with_ms": round(self.cpu_ms[1]),
            "again_without_ms": round(self.cpu_ms[2]),
            "reference_ms": round(self.cpu_ms[3]),
            "ratio": estimate(self.ratio),
            "noise_ratio": estimate(self.noise),
            "reference_ratio": estimate(self.reference),
            "others_share": round(self.others),
            "stolen_share": round(self.stolen),
            "inside_programs": round(self.inside()),
            "others_share_counted": round(self.others_counted),
            "programs": programs,
            "dirty_inodes": self.dirty,
            "reference_records": self.traced.0,
            "reference_lost": self.traced.1,
        })
    }

    pub(crate) fn line(&self) -> String {
        let calls: u64 = self.programs.values().map(|r| r.count).sum();
        format!(
            "{:<15} {:>7.1} ms  with {}  again without {}  reference {}  in programs {:.4} \
             ({calls} calls)  others {:.3}, stolen {:.3}",
            self.workload.name(),
            self.cpu_ms[0],
            self.ratio,
            self.noise,
            self.reference,
            self.inside(),
            self.others,
            self.stolen,
        )
    }
}

/// Measures one workload in a sandbox of its own. `leave_out` names file hooks not to attach.
pub(crate) fn compare_workload(
    workload: Workload,
    rounds: u32,
    processor: Option<usize>,
    leave_out: &'static [&'static str],
) -> Result<Compared> {
    let disk = BenchDisk::create(0)?;
    let lower = disk.path().join("lower");
    std::fs::create_dir(&lower)?;
    prepare(workload, &lower)?;
    let mut bench = Bench {
        sandbox: start_sandbox(disk, processor)?,
        inspector: Inspector::load(&InspectorOptions {
            leave_out,
            ..InspectorOptions::default()
        })?,
        line: workload.line(),
        spent: Spent::default(),
    };
    // Fill the caches and git's index.
    bench.run_slice(Mode::Without)?;
    bench.run_slice(Mode::With)?;
    bench.spent = Spent::default();

    let mut ratios_of: BTreeMap<Mode, Vec<f64>> = BTreeMap::new();
    let mut slices: BTreeMap<Mode, Vec<f64>> = BTreeMap::new();
    let (mut references, mut traced, mut dirty) = (Vec::new(), (0, 0), 0);
    for round in 0..rounds {
        let order = ORDERS[round as usize % ORDERS.len()];
        let mut sums: BTreeMap<Mode, f64> = BTreeMap::new();
        for mode in order.iter().chain(order.iter().rev()) {
            let done = bench.run_slice(*mode)?;
            *sums.entry(*mode).or_default() += done.cpu_ms;
            slices.entry(*mode).or_default().push(done.cpu_ms);
            dirty = done.dirty.unwrap_or(dirty);
        }
        let of = |mode: Mode| sums.get(&mode).copied().unwrap_or(f64::NAN);
        let without = (of(Mode::Without) + of(Mode::Again)) / 2.0;
        if round % REFERENCE_EVERY == 0 {
            let done = bench.run_slice(Mode::Reference)?;
            slices.entry(Mode::Reference).or_default().push(done.cpu_ms);
            // `without` is the time of two slices.
            references.push(2.0 * done.cpu_ms / without);
            traced = done.traced.unwrap_or(traced);
        }
        let mut add = |mode, ratio| ratios_of.entry(mode).or_default().push(ratio);
        add(Mode::With, of(Mode::With) / without);
        add(Mode::Again, of(Mode::Again) / of(Mode::Without));
    }
    let spent = std::mem::take(&mut bench.spent);
    let (counted_ms, programs) = bench.run_counted_slice()?;
    let of = |of: &BTreeMap<Mode, Vec<f64>>, mode| of.get(&mode).cloned().unwrap_or_default();
    Ok(Compared {
        workload,
        rounds,
        cpu_ms: MODES.map(|m| median(&of(&slices, m))),
        ratio: estimate(&of(&ratios_of, Mode::With)),
        noise: estimate(&of(&ratios_of, Mode::Again)),
        reference: estimate(&references),
        others: spent.others(),
        stolen: spent.stolen / spent.own,
        others_counted: bench.spent.others(),
        traced,
        dirty,
        counted_ms,
        programs,
    })
}

/// Milliseconds of processor time while slices ran.
#[derive(Clone, Copy, Debug, Default)]
struct Spent {
    /// Of the workload alone.
    own: f64,
    machine: f64,
    stolen: f64,
}

impl Spent {
    fn others(&self) -> f64 {
        (self.machine - self.own).max(0.0) / self.own
    }
}

struct Bench {
    sandbox: BenchSandbox,
    inspector: Inspector,
    line: &'static str,
    spent: Spent,
}

struct Slice {
    cpu_ms: f64,
    /// Received and lost records. Only `Mode::Reference` has them.
    traced: Option<(u64, u64)>,
    /// Dirty inodes. `None` without probes, or if the reading says that any file may have changed.
    dirty: Option<u64>,
}

impl Bench {
    /// Runs the workload once in this mode and removes its files.
    fn run_slice(&mut self, mode: Mode) -> Result<Slice> {
        self.sandbox.dir().sync()?;
        let (mut traced, mut dirty) = (None, None);
        // Attach the probes in each mode, for the same effect on caches.
        let slot = self.inspector.register(&self.sandbox.target()?)?;
        self.inspector.take(slot)?;
        if mode != Mode::With {
            self.inspector.unregister(slot);
        }
        let cpu_ms = match mode {
            Mode::Without | Mode::Again => self.run()?,
            Mode::With => {
                let cpu_ms = self.run()?;
                dirty = match self.inspector.take(slot)?.files {
                    FileEffects::Inodes(list) => Some(list.len() as u64),
                    FileEffects::Everything { .. } => None,
                };
                self.inspector.unregister(slot);
                cpu_ms
            }
            Mode::Reference => {
                let tracer = Tracer::load(self.sandbox.target()?.pid_ns_inode)?;
                let cpu_ms = self.run()?;
                let seen = tracer.finish()?;
                traced = Some((seen.records, seen.lost));
                cpu_ms
            }
        };
        self.sandbox.run("clean")?;
        Ok(Slice {
            cpu_ms,
            traced,
            dirty,
        })
    }

    fn run(&mut self) -> Result<f64> {
        let before = MachineTime::now()?;
        let own = measure_cpu_us(&mut self.sandbox, self.line)? as f64 / 1e3;
        let after = MachineTime::now()?;
        self.spent.own += own;
        self.spent.machine += after.busy - before.busy;
        self.spent.stolen += after.stolen - before.stolen;
        Ok(own)
    }

    /// Runs a slice while the kernel counts the programs. Separate, because counting costs time
    /// too. Returns the processor time in milliseconds and the runs by program.
    fn run_counted_slice(&mut self) -> Result<(f64, BTreeMap<String, Runs>)> {
        self.sandbox.dir().sync()?;
        let slot = self.inspector.register(&self.sandbox.target()?)?;
        self.inspector.take(slot)?;
        let counting = aya::sys::enable_stats(aya::sys::Stats::RunTime)?;
        let before = kernel::read_program_runs()?;
        let cpu_ms = self.run()?;
        let after = kernel::read_program_runs()?;
        drop(counting);
        self.inspector.unregister(slot);
        self.sandbox.run("clean")?;
        let since = |(name, now): (String, Runs)| {
            let was = before.get(&name).copied().unwrap_or_default();
            let runs = Runs {
                count: now.count - was.count,
                time: now.time - was.time,
            };
            (name, runs)
        };
        Ok((cpu_ms, after.into_iter().map(since).collect()))
    }
}
