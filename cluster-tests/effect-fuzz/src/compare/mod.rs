//! The differential recovery fuzzer: a seeded program must observe the same with and without
//! restores. `tidepool-effect-fuzz compare` runs it.
//!
//! The program is in `inside/`. A plain runc container gives the expected results. A sandbox takes
//! the same turns, and is restored from its checkpoint after each: see [`Disturbance`].

mod program;
mod sandbox;

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, anyhow, bail};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::release::Release;

use crate::recover::STOP;
use sandbox::Sandbox;
pub(crate) use sandbox::ask;

/// The areas of operations that the program knows.
pub const AREAS: [&str; 6] = ["files", "processes", "tcp", "unix", "memory", "calls"];

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seeds: Range<u64>,
    pub turns: usize,
    pub areas: Vec<String>,
    /// Seeds that run at a time, each on a daemon of its own.
    pub jobs: usize,
    /// The commit of a release to test in place of this build.
    pub release: Option<String>,
}

/// Counts of the work done in a run.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Counts {
    pub turns: u64,
    /// Lines of observations and results that were compared.
    pub observations: u64,
    pub restores: u64,
    pub forks: u64,
    pub rollbacks: u64,
    pub daemon_kills: u64,
    pub page_server_kills: u64,
    pub findings: u64,
}

/// The way from the end of a turn to the start of the next.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    /// The checkpoint replaces the running sandbox.
    Restore,
    /// The program goes on in a fork, beside its living parent.
    Fork,
    /// The sandbox takes its next turn, goes back, and takes that turn again.
    RollBack,
    /// The daemon is killed and started again, and then replaces the running sandbox.
    KillDaemon,
    /// A restore, whose page server is killed. The daemon then restores the sandbox by itself.
    KillPageServer,
}

impl Disturbance {
    fn choose(rng: &mut Random) -> Self {
        match rng.below(40) {
            0 => Self::KillDaemon,
            1..=6 => Self::RollBack,
            7..=18 => Self::Fork,
            19..=20 => Self::KillPageServer,
            _ => Self::Restore,
        }
    }
}

/// Runs all seeds, and gives the text of each finding to `report`.
pub fn run(plan: &Plan, report: impl Fn(&str) + Sync) -> Result<Counts> {
    let (next, total) = (AtomicU64::new(plan.seeds.start), Mutex::default());
    let work = || {
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed < plan.seeds.end
            && !STOP.load(Ordering::Relaxed)
        {
            let mut run = SeedRun::new(plan, seed, &total);
            if let Err(e) = run.compare_turns() {
                run.count(|counts| counts.findings += 1);
                let (turn, steps) = (run.steps.len(), &run.steps);
                let last = &steps[turn.saturating_sub(3)..];
                let done = run.operations.join("\n    ");
                report(&format!(
                    "seed {seed}, turn {turn}, after {last:?}: {e:#}\n    {done}"
                ));
            }
        }
    };
    std::thread::scope(|scope| {
        let jobs = Vec::from_iter((0..plan.jobs).map(|_| scope.spawn(work)));
        let mut ended = jobs.into_iter().map(|job| job.join());
        ended.try_for_each(|end| end.map_err(|_| anyhow!("a job panicked")))
    })?;
    total.into_inner().map_err(|_| anyhow!("a job panicked"))
}

/// Returns the options of a seed's host.
fn choose_options(seed: u64) -> Vec<&'static str> {
    let mut options = Vec::new();
    // Odd seeds keep even small areas of memory, and small files, out of the staging.
    if seed % 2 == 1 {
        options.extend(["--lazy-memory-from=0", "--lazy-files-from=0"]);
    }
    // Memory goes the way of this kernel, of Linux 6.1, or of a kernel without userfaultfd.
    match seed % 3 {
        0 => {}
        1 => options.push("--without-shortcut=write-tracking"),
        _ => options.push("--without-shortcut=write-tracking,lazy-memory"),
    }
    options
}

/// One seed under way. Errors of its methods are findings.
struct SeedRun<'a> {
    plan: &'a Plan,
    seed: u64,
    total: &'a Mutex<Counts>,
    host: TestHost,
    steps: Vec<Disturbance>,
    /// The operations so far, with their results.
    operations: Vec<String>,
    /// The parent of the present sandbox, which lives until the next fork.
    parent: Option<Sandbox>,
}

impl<'a> SeedRun<'a> {
    fn new(plan: &'a Plan, seed: u64, total: &'a Mutex<Counts>) -> Self {
        let host = match &plan.release {
            Some(commit) => TestHost::of_release(&Release::find(commit)),
            None => TestHost::with_options(choose_options(seed).into_iter().map(Into::into)),
        };
        Self {
            plan,
            seed,
            total,
            host,
            steps: Vec::new(),
            operations: Vec::new(),
            parent: None,
        }
    }

    fn count(&self, add: impl FnOnce(&mut Counts)) {
        add(&mut self.total.lock().expect("nobody panics while counting"));
    }

    fn compare_turns(&mut self) -> Result<()> {
        let (seed, areas) = (self.seed, &self.plan.areas);
        // The last turn only observes the restore of the one before.
        let expected = program::run_undisturbed(seed, areas, self.plan.turns + 1)?;
        let mut lines = expected.iter().flatten();
        if let Some(crash) = lines.find(|line| line.starts_with("crashed:")) {
            bail!("the undisturbed program {crash}");
        }
        let mut sandbox = Sandbox::start(&self.host, "disturbed", seed, areas)?;
        let mut rng = Random::for_fuzzer(seed);
        for pair in expected.windows(2) {
            if STOP.load(Ordering::Relaxed) {
                return Ok(());
            }
            let turn = self.steps.len();
            let done = pair[0].iter().filter(|line| line.contains(": op_"));
            self.operations
                .extend(done.map(|line| format!("turn {turn}: {line}")));
            self.check_turn(&sandbox, &pair[0])?;
            self.steps.push(Disturbance::choose(&mut rng));
            self.disturb(&mut sandbox, &pair[1])?;
            self.count(|counts| counts.turns += 1);
        }
        self.check_turn(&sandbox, &expected[self.plan.turns])
    }

    fn check_turn(&self, sandbox: &Sandbox, expected: &[String]) -> Result<()> {
        let seen = sandbox.take_turn(&self.host)?;
        self.count(|counts| counts.observations += expected.len() as u64);
        match expected.iter().zip(&seen).find(|(a, b)| a != b) {
            Some((expected, seen)) => bail!("undisturbed: {expected}; disturbed: {seen}"),
            None if seen.len() != expected.len() => bail!("another number of observations"),
            None => Ok(()),
        }
    }

    fn disturb(&mut self, sandbox: &mut Sandbox, next_turn: &[String]) -> Result<()> {
        match self.steps[self.steps.len() - 1] {
            Disturbance::Restore => self.count(|counts| counts.restores += 1),
            Disturbance::KillDaemon => {
                self.host.kill();
                self.host.start();
                self.count(|counts| counts.daemon_kills += 1);
            }
            Disturbance::KillPageServer => {
                sandbox.restore(&self.host)?;
                let kills = u64::from(sandbox.kill_page_server(&self.host)?);
                self.count(|counts| counts.restores += 1);
                self.count(|counts| counts.page_server_kills += kills);
                return Ok(());
            }
            Disturbance::Fork => {
                let fork = sandbox.fork(&self.host, &format!("fork-{}", self.steps.len()))?;
                let grandparent = self.parent.replace(std::mem::replace(sandbox, fork));
                self.count(|counts| counts.forks += 1);
                return grandparent.map_or(Ok(()), |old| old.remove(&self.host));
            }
            Disturbance::RollBack => {
                let checkpoint = sandbox.find_checkpoint(&self.host)?;
                self.check_turn(sandbox, next_turn)?;
                self.count(|counts| counts.rollbacks += 1);
                return sandbox.roll_back(&self.host, &checkpoint);
            }
        }
        sandbox.restore(&self.host)
    }
}
