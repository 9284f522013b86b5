//! The time from the boundary of a *clean* turn, which leaves no change, to its verdict. `main`
//! runs this as the part `verdicts`.
//!
//! The sandbox has an upper of 5,000 files and some sleeping processes. There are three kinds of
//! turns: nothing happens, a command only reads, or a file is created and removed, so that the
//! directory must be read again. The measured steps are those of the daemon: [`observe`], and a
//! capture if any inode is dirty.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidepool_cluster_tests::figures::{quantile, round};
use tidepool_fs::capture::{self, CaptureOptions};
use tidepool_fs::{DirtyInode, NullSink, TreeIndex};
use tidepool_inspector::observation::{Baseline, Changed, observe};
use tidepool_inspector::{FileEffects, Inspector, InspectorOptions, SandboxSlot};
use tidepool_proto::DomainKey;

use crate::disk::BenchDisk;
use crate::sandbox::start_sandbox;
use crate::workloads::{Workload, prepare};

/// The kinds of turns and their lines for the sandbox.
const KINDS: [(&str, &str); 3] = [
    ("idle", "nothing"),
    ("read_only", "look"),
    ("made_and_removed", "passing"),
];

/// Times to a verdict.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    ms: BTreeMap<&'static str, Vec<f64>>,
    /// Turns with another verdict than clean.
    unclean: u64,
}

impl Verdicts {
    pub(crate) fn all(&self) -> Vec<f64> {
        self.ms.values().flatten().copied().collect()
    }

    pub(crate) fn json(&self) -> Value {
        let kinds: BTreeMap<&str, Value> = self
            .ms
            .iter()
            .map(|(kind, ms)| {
                let at = |part| round(quantile(ms, part));
                (*kind, json!({"turns": ms.len(), "ms_p50": at(0.5), "ms_p99": at(0.99), "ms_max": at(1.0)}))
            })
            .collect();
        json!({"kinds": kinds, "unclean": self.unclean})
    }
}

struct WatchedSandbox<'a> {
    inspector: &'a Inspector,
    slot: SandboxSlot,
    init: u32,
    upper: std::path::PathBuf,
    key: DomainKey,
    baseline: Baseline,
    index: TreeIndex,
}

/// Measures this many turns of each kind.
pub(crate) fn measure_verdicts(turns: u32, processor: Option<usize>) -> Result<Verdicts> {
    let dir = BenchDisk::create(0)?;
    let lower = dir.path().join("lower");
    std::fs::create_dir(&lower)?;
    prepare(Workload::Unpack, &lower)?;
    let mut sandbox = start_sandbox(dir, processor)?;
    sandbox.run("unpack")?;
    sandbox.run("idle 4")?;
    let inspector = Inspector::load(&InspectorOptions::default())?;
    let slot = inspector.register(&sandbox.target()?)?;
    // This warm-up turn is not measured, and `take` discards its effects.
    sandbox.run("passing")?;
    inspector.take(slot)?;
    let key = DomainKey::new([7; 32]);
    let full = capture::capture_tree(
        &sandbox.upper(),
        &key,
        CaptureOptions::default(),
        None,
        &mut NullSink,
    )?;
    let mut watched = WatchedSandbox {
        inspector: &inspector,
        slot,
        init: sandbox.init(),
        upper: sandbox.upper(),
        key,
        baseline: Baseline::default(),
        index: full.index,
    };
    // The first observation has nothing to compare with.
    watched.take_boundary()?;
    let mut found = Verdicts::default();
    for _ in 0..turns {
        for (kind, line) in KINDS {
            sandbox.run(line)?;
            let began = Instant::now();
            let clean = watched.take_boundary()?;
            let ms = began.elapsed().as_secs_f64() * 1000.0;
            found.ms.entry(kind).or_default().push(ms);
            found.unclean += u64::from(!clean);
        }
    }
    Ok(found)
}

impl WatchedSandbox<'_> {
    /// Observes the sandbox and captures its dirty inodes. Returns whether the turn was clean.
    fn take_boundary(&mut self) -> Result<bool> {
        let observation = observe(self.inspector, self.slot, self.init, &self.baseline)?;
        let p = &observation.processes;
        // The counts omit the first process and the line's child, which began and ended in the
        // turn. `None` would mean unknown.
        let rested = (p.ran, p.born, p.exited, p.lost) == (Some(0), Some(0), Some(0), false)
            && observation.memory_changed == Changed::No
            && observation.differs.as_ref().is_some_and(Vec::is_empty);
        self.baseline = Baseline {
            tasks: Some(observation.tasks),
            memory: Some(observation.memory),
            ipc: observation.ipc,
            around: Some(observation.around),
        };
        let FileEffects::Inodes(dirty) = observation.files else {
            return Ok(false);
        };
        if dirty.is_empty() {
            return Ok(rested);
        }
        let dirty: Vec<DirtyInode> = dirty
            .iter()
            .map(|d| DirtyInode {
                ino: d.ino,
                dev: d.dev,
                generation: d.generation,
            })
            .collect();
        let captured = capture::capture_dirty(
            &self.upper,
            &self.key,
            CaptureOptions::default(),
            &self.index,
            &dirty,
            &mut NullSink,
        )?;
        ensure!(
            captured.full_walk.is_none(),
            "the capture walked the whole upper"
        );
        let same = captured.tree == self.index.tree();
        self.index = captured.index;
        Ok(rested && same)
    }
}
