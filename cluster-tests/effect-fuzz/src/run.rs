//! Runs the turns of a seed for `main.rs`, and compares the reported changes with the *truth*: the
//! real state of the sandbox, read by [`crate::truth`].

use anyhow::{Context, Result, bail, ensure};
use tidepool_fs::NullSink;
use tidepool_fs::capture::{self, CaptureOptions};
use tidepool_inspector::observation::Baseline;
use tidepool_inspector::{Inspector, ProbeSet};
use tidepool_proto::DomainKey;

use crate::boundary::{Reported, Watched};
use crate::breaks::{Break, Broken};
use crate::outside;
use crate::sandbox::{run_turn, start_sandbox};
use crate::script::{Kind, Script, Turn};
use crate::truth::{ProcessId, Truth, differing};

/// Counts over all seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub turns: u64,
    /// Turns compared with the truth.
    pub checked: u64,
    pub operations: u64,
    /// Operations that succeeded.
    pub done: u64,
    /// Quiet turns that changed nothing, judged by the truth right before and after them.
    pub clean: u64,
    /// Turns without known changes, but with IPC objects, whose contents the truth does not
    /// include.
    pub unknown: u64,
    /// Clean turns that were reported as changed.
    pub false_positives: u64,
    /// Clean turns that were reported because of their files.
    pub false_files: u64,
    /// Clean turns that needed a capture to find that out.
    pub looked_twice: u64,
    /// Changes by the host.
    pub outside: u64,
    /// Boundaries repeated because the sandbox changed before the truth was read.
    pub late: u64,
    /// Captures that walked all files.
    pub full_walks: u64,
}

/// A change that was not reported.
#[derive(Clone, Debug)]
pub struct Miss {
    pub seed: u64,
    pub turn: u64,
    pub what: String,
    /// The operations since the last comparison, with their turns and results.
    pub lines: Vec<String>,
}

/// The options of a run.
pub struct Options<'a> {
    pub inspector: &'a Inspector,
    pub broken: Option<Break>,
    /// Print clean turns that were reported as changed.
    pub show: bool,
}

/// How often a boundary is repeated at most, until it sees the same state as the truth.
const MAX_BOUNDARIES: u32 = 20;

struct SeedRun<'a> {
    watched: Watched<'a>,
    show: bool,
    /// The host changes files too.
    outside: bool,
    truth: Truth,
    counts: Counts,
}

/// Runs the turns of the seed `number` until the first missed change.
pub fn run_seed(
    options: &Options<'_>,
    number: u64,
    turns: u64,
    counts: &mut Counts,
) -> Result<Option<Miss>> {
    let sandbox = start_sandbox()?;
    let slot = options.inspector.register(&sandbox.target()?)?;
    let mut run = SeedRun {
        watched: Watched {
            inspector: options.inspector,
            slot,
            sandbox,
            defect: options.broken,
            broken: Broken::new(options.broken),
            key: DomainKey::new([7; 32]),
            index: None,
            baseline: Baseline::default(),
            reported: Reported::default(),
        },
        show: options.show,
        // The `syscalls` set cannot see changes by the host.
        outside: options.inspector.probes() != ProbeSet::Syscalls,
        truth: Truth::default(),
        counts: *counts,
    };
    let outcome = run.run_turns(number, turns);
    *counts = run.counts;
    options.inspector.unregister(slot);
    outcome
}

impl SeedRun<'_> {
    fn run_turns(&mut self, seed: u64, turns: u64) -> Result<Option<Miss>> {
        let mut script = Script::new(seed);
        // The first boundary captures all files. Its reports belong to no turn and are dropped.
        self.watched.take_boundary()?;
        self.truth = self.read_truth()?;
        self.watched.reported = Reported::default();
        let mut lines = Vec::new();
        // Whether a busy turn ran or the host changed a file since the last comparison, and the
        // number of turns since then.
        let (mut busy, mut since) = (false, 0);
        for number in 0..turns {
            let turn = script.turn(number + 1 == turns);
            let context = || format!("seed {seed}, turn {number}: {:?}", turn.lines);
            let sandbox = &mut self.watched.sandbox;
            let outcomes = run_turn(sandbox, &turn.lines).with_context(context)?;
            for (line, outcome) in turn.lines.iter().zip(&outcomes) {
                ensure!(!outcome.contains("HANG"), "seed {seed}: {line}: {outcome}");
                lines.push(format!("turn {number}: {line} => {outcome}"));
                self.counts.operations += 1;
                self.counts.done += u64::from(outcome == "ok");
            }
            busy |= has_work(&turn);
            if self.outside {
                for line in &turn.outside {
                    let done = outside::change_upper(&self.watched.sandbox.upper(), line)?;
                    lines.push(format!("turn {number}: outside {line} => {done}"));
                    busy |= done;
                    self.counts.outside += u64::from(done);
                }
            }
            since += 1;
            self.counts.turns += 1;
            let mut done = self.watched.take_boundary().with_context(context)?;
            self.counts.full_walks += u64::from(done.walked);
            if !turn.check {
                continue;
            }
            self.counts.checked += 1;
            let mut truth = self.read_truth()?;
            // On a busy machine a process may still have run, or a mount may have disappeared with
            // a directory that the host removed. The truth is then too late, so take another
            // boundary.
            for _ in 0..MAX_BOUNDARIES {
                let unmounted =
                    truth.mounts != self.truth.mounts && self.watched.reported.around.is_empty();
                if self.watched.is_idle()? && !unmounted {
                    break;
                }
                self.counts.late += 1;
                done = self.watched.take_boundary().with_context(context)?;
                truth = self.read_truth()?;
            }
            if let Some(what) = self.find_missed(&truth)? {
                return Ok(Some(Miss {
                    seed,
                    turn: number,
                    what,
                    lines,
                }));
            }
            if since == 1 && !busy && truth == self.truth {
                match truth.objects.is_empty() {
                    true => self.count_clean(seed, number, &turn, done.captured),
                    false => self.counts.unknown += 1,
                }
            }
            self.truth = truth;
            self.watched.reported = Reported::default();
            lines.clear();
            (busy, since) = (false, 0);
        }
        Ok(None)
    }

    fn read_truth(&self) -> Result<Truth> {
        let sandbox = &self.watched.sandbox;
        Truth::read(&sandbox.upper(), sandbox.init())
    }

    /// Counts a turn that changed nothing.
    fn count_clean(&mut self, seed: u64, number: u64, turn: &Turn, captured: bool) {
        let reported = &self.watched.reported;
        self.counts.clean += 1;
        self.counts.looked_twice += u64::from(captured);
        self.counts.false_positives += u64::from(reported.any());
        self.counts.false_files += u64::from(reported.files);
        if reported.any() && self.show {
            println!(
                "reported for nothing: seed {seed}, turn {number}: {reported:?}: {:?} {:?}",
                turn.kind, turn.lines
            );
        }
    }

    /// Returns a change of the truth that was not reported, if any.
    fn find_missed(&self, truth: &Truth) -> Result<Option<String>> {
        let (watched, before) = (&self.watched, &self.truth);
        let reported = &watched.reported;
        let Some(index) = &watched.index else {
            bail!("nothing was captured");
        };
        let (upper, options) = (watched.sandbox.upper(), CaptureOptions::default());
        // This reads all files again. `index` only keeps a directory's mtime from counting.
        let full =
            capture::capture_tree(&upper, &watched.key, options, Some(index), &mut NullSink)?;
        if full.tree != index.tree() {
            let paths: Vec<String> = full
                .index
                .changes_since(index, 20)
                .changes
                .iter()
                .map(|c| format!("{} ({:?})", c.path, c.change))
                .collect();
            return Ok(Some(format!("files: {}", paths.join(", "))));
        }
        let files = differing(&truth.files, &before.files);
        if !files.is_empty() && !reported.files {
            return Ok(Some(format!("files, by both captures: {files:?}")));
        }
        let memory = differing(&truth.memory_files, &before.memory_files);
        if !memory.is_empty() && !reported.memory {
            return Ok(Some(format!("memory files: {memory:?}")));
        }
        let objects = differing(&truth.objects, &before.objects);
        if !objects.is_empty() && !reported.memory {
            return Ok(Some(format!("IPC objects: {objects:?}")));
        }
        let mounts = differing(&truth.mounts, &before.mounts);
        if !mounts.is_empty() && reported.around.is_empty() {
            return Ok(Some(format!("mounts: {mounts:?}")));
        }
        Ok(find_missed_process(truth, before, reported))
    }
}

/// Returns a process whose change was not reported, if any.
///
/// A process that started, ended or changed its memory or state must itself be reported. For a
/// change of its kernel state, which others can make, any reported change that requires a dump is
/// enough.
fn find_missed_process(truth: &Truth, before: &Truth, reported: &Reported) -> Option<String> {
    for id in differing(&truth.processes, &before.processes) {
        let (pid, start): ProcessId = id;
        if reported.processes.contains(&pid) {
            continue;
        }
        let (now, was) = (truth.processes.get(&id), before.processes.get(&id));
        let (Some(now), Some(was)) = (now, was) else {
            return Some(format!("process {pid} (of {start}) came or went"));
        };
        if now.memory != was.memory {
            return Some(format!("process {pid} (of {start}): memory or state"));
        }
        if !reported.needs_dump() {
            let what = differing(&now.kernel, &was.kernel);
            return Some(format!("process {pid} (of {start}): {what:?}"));
        }
    }
    None
}

/// Returns whether the turn is busy and has operations, in any slot.
fn has_work(turn: &Turn) -> bool {
    turn.kind != Kind::Quiet && !turn.lines.is_empty()
}
