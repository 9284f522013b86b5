//! The recovery fuzzer: real sandboxes on a real daemon, killed and restored at random, and
//! compared with their earlier state. `tidepool-effect-fuzz recover` runs it.
//!
//! - [`script`] chooses the steps from a seed; [`inside`] runs turns in the sandbox, in one exec
//!   for each turn;
//! - [`host`] starts the daemon and speaks to it;
//! - [`snapshot`] reads the compared state: files, processes, their memory and descriptors.
//!
//! A finding is a turn that fails, a restore that fails or gives another state, a repeated request
//! with another answer, or a rollback that ends the sandbox before it has the older state.
//! Operations are chosen so that a checkpoint covers all they do.

mod host;
pub mod inside;
mod script;
mod snapshot;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Result, anyhow, bail};
use tidepool_proto::api::{ApiError, Isolation, TurnInfo};
use tidepool_proto::error::ErrorKind;
use tidepool_proto::turn::{ExitStatus, Verdict};

use host::{Host, Running};
pub use script::Kind;
use script::{Script, Step};
use snapshot::Snapshot;

/// Differences that a finding names; the others are counted.
const MAX_NAMED_DIFFERENCES: usize = 12;

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seeds: Range<u64>,
    pub turns: usize,
    /// The special kinds of operations to run. Empty means all.
    pub only: Vec<Kind>,
    /// Seeds that run at a time, each on a daemon of its own.
    pub jobs: usize,
    pub keep_going: bool,
    pub damage: Option<Damage>,
    pub microvms: bool,
}

/// Damage done to each restored sandbox, to show that the comparison sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Damage {
    /// A file is removed.
    File,
    /// A byte of a process's memory is changed.
    Memory,
}

/// A fault of the daemon.
#[derive(Clone, Debug)]
pub struct Finding {
    pub seed: u64,
    pub turn: usize,
    pub what: String,
    /// The steps since the last restore or rollback that gave the right state.
    pub lines: Vec<String>,
}

/// Counts of the work done in a run.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Counts {
    pub turns: u64,
    pub operations: u64,
    /// Operations that succeeded.
    pub operations_done: u64,
    /// Turns with the verdict `Clean`.
    pub clean: u64,
    /// Turns with the verdict `Files`.
    pub files: u64,
    /// Turns after which processes were dumped.
    pub dumps: u64,
    pub restores: u64,
    pub forks: u64,
    pub rollbacks: u64,
    /// Requests that reused a key, with the same command or another one.
    pub repeats: u64,
    /// Processes that were compared after a restore.
    pub processes: u64,
}

/// Set to end all runs early, with everything cleaned up.
pub static STOP: AtomicBool = AtomicBool::new(false);

/// Runs all seeds. Gives each finding to `report`. Returns the counts and the number of findings.
pub fn run(plan: &Plan, report: impl Fn(&Finding) + Sync) -> Result<(Counts, u64)> {
    let next = AtomicU64::new(plan.seeds.start);
    let total = Mutex::new((Counts::default(), 0));
    let work = || -> Result<()> {
        let stop_others = StopOthers;
        let mut host = Host::start(plan.microvms)?;
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= plan.seeds.end || STOP.load(Ordering::Relaxed) {
                // This is a normal end, so the other jobs may finish their seeds.
                std::mem::forget(stop_others);
                return Ok(());
            }
            let (counts, finding) = run_seed(&mut host, seed, plan);
            let mut total = total.lock().map_err(|_| anyhow!("another job panicked"))?;
            total.0.add(&counts);
            // A request that fails while the run is stopping is not a finding.
            let Some(finding) = finding.filter(|_| !STOP.load(Ordering::Relaxed)) else {
                continue;
            };
            total.1 += 1;
            report(&finding);
            if !plan.keep_going {
                return Ok(());
            }
            drop((total, host));
            // The daemon may be in any state.
            host = Host::start(plan.microvms)?;
        }
    };
    std::thread::scope(|scope| -> Result<()> {
        let jobs: Vec<_> = (0..plan.jobs).map(|_| scope.spawn(work)).collect();
        for job in jobs {
            job.join().map_err(|_| anyhow!("a job panicked"))??;
        }
        Ok(())
    })?;
    total.into_inner().map_err(|_| anyhow!("a job panicked"))
}

/// Stops all jobs when a job ends early: by a finding, an error or a panic.
struct StopOthers;

impl Drop for StopOthers {
    fn drop(&mut self) {
        STOP.store(true, Ordering::Relaxed);
    }
}

/// Runs one seed in a new sandbox. Removes the sandbox unless there is a finding.
fn run_seed(host: &mut Host, seed: u64, plan: &Plan) -> (Counts, Option<Finding>) {
    let name = format!("seed-{seed}");
    let finding = |turn, e: anyhow::Error, lines| Finding {
        seed,
        turn,
        what: format!("{e:#}"),
        lines,
    };
    let sandbox = match host.create(&name) {
        Ok(sandbox) => sandbox,
        Err(e) => return (Counts::default(), Some(finding(0, e, Vec::new()))),
    };
    let mut run = SeedRun {
        host,
        sandbox,
        seed,
        damage: plan.damage,
        turns: Vec::new(),
        state_of: 1,
        remembered: HashMap::new(),
        lines: Vec::new(),
        counts: Counts::default(),
    };
    let mut script = Script::new(seed, &plan.only);
    let outcome = run.run(&mut script, plan.turns);
    let (turn, counts, lines) = (run.turns.len(), run.counts, run.lines);
    let outcome = outcome.and_then(|()| host.remove(&name));
    (counts, outcome.err().map(|e| finding(turn, e, lines)))
}

/// A turn that was run.
struct DoneTurn {
    lines: Vec<String>,
    info: TurnInfo,
    /// The hashes of stdout and stderr.
    output: [blake3::Hash; 2],
    status: ExitStatus,
}

/// One seed under way. Errors of its methods are findings.
struct SeedRun<'a> {
    host: &'a mut Host,
    sandbox: Running,
    seed: u64,
    damage: Option<Damage>,
    turns: Vec<DoneTurn>,
    /// The turn whose end is the present state.
    state_of: u64,
    /// The states at the end of the turns that forks and rollbacks may use.
    remembered: HashMap<usize, Snapshot>,
    lines: Vec<String>,
    counts: Counts,
}

impl SeedRun<'_> {
    fn run(&mut self, script: &mut Script, turns: usize) -> Result<()> {
        while self.turns.len() < turns && !STOP.load(Ordering::Relaxed) {
            for step in script.next_steps() {
                self.run_step(step)?;
            }
        }
        self.run_step(Step::Crash { daemon: false })
    }

    fn run_step(&mut self, step: Step) -> Result<()> {
        if !matches!(step, Step::Turn(_)) {
            self.lines.push(format!("{step:?}"));
        }
        match step {
            Step::Turn(lines) => self.run_turn(lines),
            Step::Crash { daemon } => self.crash(daemon),
            Step::Remember => {
                let snapshot = self.host.snapshot(&self.sandbox)?;
                self.remembered.insert(self.turns.len() - 1, snapshot);
                Ok(())
            }
            // A saved machine has its own disk, and would hide a wrong tree.
            Step::Fork(turn) if self.host.has_microvms => {
                self.fork(turn, None)?;
                self.fork(turn, Some(Isolation::Container))
            }
            Step::Fork(turn) => self.fork(turn, None),
            Step::RollBack(turn) => self.roll_back(turn),
            Step::Repeat(turn) => self.repeat(turn),
            Step::ReuseKey(turn) => self.reuse_key(turn),
        }
    }

    fn run_turn(&mut self, lines: Vec<String>) -> Result<()> {
        let number = self.turns.len();
        let key = format!("turn-{number}");
        let answer = self.host.exec(&self.sandbox.name, &key, &lines);
        let Ok(answer) = answer else {
            self.lines
                .extend(lines.iter().map(|l| format!("turn {number}: {l}")));
            return Err(answer
                .map(drop)
                .expect_err("just seen")
                .context("a turn failed"));
        };
        self.counts.turns += 1;
        self.state_of = answer.turn.turn.0;
        match answer.turn.verdict {
            Verdict::Clean => self.counts.clean += 1,
            Verdict::Files => self.counts.files += 1,
            _ => self.counts.dumps += 1,
        }
        // `print` mixes random bytes into stdout, so the outcomes of such a turn are not read.
        let prints_noise = lines.iter().any(|l| l.contains(" print "));
        let outcomes = if prints_noise {
            Vec::new()
        } else {
            answer.stdout.clone()
        };
        let outcomes = String::from_utf8_lossy(&outcomes).into_owned();
        let mut outcomes = outcomes.lines();
        let verdict = answer.turn.verdict;
        self.lines.push(format!("turn {number}: {verdict:?}"));
        for line in &lines {
            let outcome = outcomes.next().unwrap_or("?");
            self.counts.operations += 1;
            self.counts.operations_done += u64::from(outcome == "ok");
            self.lines
                .push(format!("turn {number}: {line} => {outcome}"));
            if outcome.contains(inside::BROKEN) {
                bail!("{outcome}");
            }
        }
        if answer.status != ExitStatus::Code(0) {
            let rest: Vec<&str> = outcomes.collect();
            bail!(
                "the turn's program ended with {:?}: {rest:?}",
                answer.status
            );
        }
        self.turns.push(DoneTurn {
            lines,
            info: *answer.turn,
            output: [blake3::hash(&answer.stdout), blake3::hash(&answer.stderr)],
            status: answer.status,
        });
        Ok(())
    }

    fn crash(&mut self, daemon: bool) -> Result<()> {
        let before = self.host.snapshot(&self.sandbox)?;
        self.host.kill(&self.sandbox, daemon)?;
        self.sandbox = self.host.restore(&self.sandbox.name, self.state_of)?;
        self.counts.restores += 1;
        if let Some(damage) = self.damage {
            self.sandbox.damage(damage)?;
        }
        let after = self.host.snapshot(&self.sandbox)?;
        self.compare("restored", &before, &after)?;
        self.lines.clear();
        Ok(())
    }

    fn compare(&mut self, what: &str, before: &Snapshot, after: &Snapshot) -> Result<()> {
        self.counts.processes += before.process_count() as u64;
        let differences = before.differences(after);
        if differences.is_empty() {
            return Ok(());
        }
        let count = differences.len();
        let named = &differences[..count.min(MAX_NAMED_DIFFERENCES)];
        bail!(
            "the {what} sandbox is another, {count} differences: {}",
            named.join("; ")
        )
    }

    fn fork(&mut self, turn: usize, into: Option<Isolation>) -> Result<()> {
        let name = format!("fork-{}-{}", self.seed, self.turns.len());
        let number = self.turns[turn].info.turn.0;
        let fork = self.host.fork(&self.sandbox.name, &name, number, into)?;
        self.counts.forks += 1;
        let mut after = self.host.snapshot(&fork)?;
        self.host.remove(&name)?;
        let mut before = self.remembered[&turn].clone();
        if into.is_some() {
            (before, after) = (before.keep_only_files(), after.keep_only_files());
        }
        before.forget_identity();
        after.forget_identity();
        self.compare("forked", &before, &after)
    }

    fn roll_back(&mut self, turn: usize) -> Result<()> {
        let number = self.turns[turn].info.turn.0;
        let (sandbox, stages) = self.host.roll_back(&self.sandbox, number)?;
        self.sandbox = sandbox;
        self.counts.rollbacks += 1;
        self.state_of = number;
        // The probe tells whether the old first process lives. It must, during the fetch.
        let early = stages
            .iter()
            .find(|s| s.stage == "fetching files" && !s.probe_succeeded);
        if early.is_some() {
            bail!("a rollback ended the running sandbox before it had the older state");
        }
        let (before, after) = (
            self.remembered[&turn].clone(),
            self.host.snapshot(&self.sandbox)?,
        );
        self.compare("rolled back", &before, &after)?;
        self.lines.clear();
        Ok(())
    }

    fn repeat(&mut self, turn: usize) -> Result<()> {
        let done = &self.turns[turn];
        let key = format!("turn-{turn}");
        let answer = self.host.exec(&self.sandbox.name, &key, &done.lines)?;
        self.counts.repeats += 1;
        if !answer.replayed || answer.status != done.status || answer.turn.turn != done.info.turn {
            bail!("the repeated turn {turn} ran again, or ended in another way");
        }
        let output = [blake3::hash(&answer.stdout), blake3::hash(&answer.stderr)];
        if output != done.output {
            let length = answer.stdout.len();
            bail!("the repeated turn {turn} gave other bytes ({length} of stdout)");
        }
        Ok(())
    }

    fn reuse_key(&mut self, turn: usize) -> Result<()> {
        let key = format!("turn-{turn}");
        let lines = ["0 write /tmp/other 9 9".to_owned()];
        let answer = self.host.exec(&self.sandbox.name, &key, &lines);
        self.counts.repeats += 1;
        let Err(error) = answer else {
            bail!("the key of turn {turn} was accepted for another command");
        };
        match error.downcast_ref::<ApiError>() {
            Some(e) if e.kind == ErrorKind::Conflict => Ok(()),
            _ => Err(error.context("a key used for another command gave no conflict")),
        }
    }
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.turns += other.turns;
        self.operations += other.operations;
        self.operations_done += other.operations_done;
        self.clean += other.clean;
        self.files += other.files;
        self.dumps += other.dumps;
        self.restores += other.restores;
        self.forks += other.forks;
        self.rollbacks += other.rollbacks;
        self.repeats += other.repeats;
        self.processes += other.processes;
    }
}
