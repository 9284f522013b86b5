//! A hostile sandbox: raids between and during its turns, dumps, restores, forks and removals. A
//! *raid* is a command that runs several attacks. `run.rs` drives each such sandbox from its own
//! thread.
//!
//! Its requests may fail. Only creations and removals must succeed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::CommandOutput;
use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, id_of};
use tidepool_cluster_tests::random::Random;

use crate::context::{Context, HANG_TIMEOUT, PROGRAM, Phase};
use crate::inside::raid::{self, ATTACKS, End};

/// Failed raids after which a sandbox is replaced: it may have lost its programs.
const MAX_FAILURES: u32 = 3;
/// The exit code of a command whose program, or a library of it, is missing.
const NO_PROGRAM: i32 = 127;

pub(crate) struct Hostile<'a> {
    context: &'a Context<'a>,
    number: usize,
    random: Random,
    /// The number of creations so far. It gives each sandbox a new name.
    generation: u32,
    /// The id of the sandbox, while there is one.
    id: Option<String>,
    /// Raids in a row that found no program or committed no turn.
    failures: u32,
}

impl<'a> Hostile<'a> {
    pub(crate) fn new(context: &'a Context<'a>, number: usize, seed: u64) -> Self {
        Self {
            context,
            number,
            random: Random::new(seed),
            generation: 0,
            id: None,
            failures: 0,
        }
    }

    /// Attacks during each [`Phase::Raging`], and pauses the sandbox between them.
    pub(crate) fn run(mut self) {
        while self.context.begin_raging() {
            if self.id.is_some() {
                self.request(&["sandbox", "resume", &self.name()]);
            }
            while self.context.phase() == Phase::Raging {
                self.take_step();
            }
            // A sandbox that cannot be paused must not disturb the quiet phase.
            if self.id.is_some() && self.request(&["sandbox", "pause", &self.name()]).code != 0 {
                self.remove();
            }
            self.context.end_raging();
        }
        self.remove();
    }

    fn name(&self) -> String {
        format!("hostile-{}-{}", self.number, self.generation)
    }

    fn take_step(&mut self) {
        if self.failures >= MAX_FAILURES {
            self.remove();
        }
        let Some(id) = self.id.clone() else {
            return self.create();
        };
        let name = self.name();
        match self.random.below(24) {
            0 => drop(self.request(&["checkpoint", "create", &name])),
            1 | 2 => self.restore(&["restore", "--force", &name]),
            3 => self.roll_back(),
            4 => self.fork(),
            5 => self.context.host.kill_sandbox(&id),
            6 => self.disturb_raid(),
            7 => self.remove(),
            _ => self.run_raid(),
        }
    }

    fn create(&mut self) {
        self.generation += 1;
        let mount = format!("{}:/mnt:ro", self.context.program_dir.display());
        let name = self.name();
        let limits = ["--memory", "256M", "--pids", "300"];
        let words = [
            "sandbox", "create", &name, "--image", "small", "--mount", &mount,
        ];
        let created = self.request(&[&words[..], &limits].concat());
        self.failures = 0;
        self.id = (created.code == 0).then(|| id_of(&created.json()));
        if self.id.is_none() {
            self.context
                .report(format!("cannot create a sandbox: {}", created.stderr));
        }
    }

    /// Removes the sandbox, which must always succeed.
    fn remove(&mut self) {
        if self.id.take().is_none() {
            return;
        }
        let removed = self.request(&["sandbox", "rm", "--forget", &self.name()]);
        if removed.code != 0 {
            self.context
                .report(format!("cannot remove a sandbox: {}", removed.stderr));
        }
    }

    /// Chooses the command of a raid.
    fn choose_raid(&mut self) -> Vec<String> {
        let random = &mut self.random;
        let (seed, time) = (random.number(), 200 + random.below(3000));
        let end = End::choose(random);
        let mut words: Vec<String> = [PROGRAM, raid::FLAG].map(Into::into).into();
        words.extend([seed.to_string(), time.to_string(), end.into()]);
        for _ in 0..=random.below(3) {
            words.push(random.pick(ATTACKS).0.into());
            self.context.counts.attacks.fetch_add(1, Ordering::Relaxed);
        }
        words
    }

    fn run_raid(&mut self) {
        let (name, raid) = (self.name(), self.choose_raid());
        let mut words = vec!["exec", &name, "--timeout", "10s", "--"];
        words.extend(raid.iter().map(String::as_str));
        let done = self.request(&words);
        // A turn may be committed whatever became of its command.
        let document: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
        let committed = document["turn"].is_object();
        self.context
            .counts
            .turns
            .fetch_add(committed.into(), Ordering::Relaxed);
        let has_run = committed && done.code != NO_PROGRAM;
        self.failures = if has_run { 0 } else { self.failures + 1 };
    }

    /// Removes, restores or checkpoints the sandbox while a raid runs.
    fn disturb_raid(&mut self) {
        let (name, raid) = (self.name(), self.choose_raid());
        let mut words = vec!["exec", &name, "--timeout", "10s", "--"];
        words.extend(raid.iter().map(String::as_str));
        let (context, pause) = (self.context, Duration::from_millis(self.random.below(2000)));
        std::thread::scope(|scope| {
            scope.spawn(|| context.request(&words, HANG_TIMEOUT));
            std::thread::sleep(pause);
            match self.random.below(3) {
                0 => self.remove(),
                1 => self.restore(&["restore", "--force", &name]),
                _ => drop(self.request(&["checkpoint", "create", &name])),
            }
        });
    }

    fn roll_back(&mut self) {
        let turn = format!("@{}", 1 + self.random.below(5));
        let name = self.name();
        self.restore(&["rollback", &name, "--to", &turn]);
    }

    fn fork(&mut self) {
        let (name, fork) = (self.name(), format!("{}-fork", self.name()));
        self.restore(&["fork", &name, &fork]);
        let removed = self.request(&["sandbox", "rm", "--forget", &fork]);
        // A fork that failed leaves no sandbox.
        if removed.code != 0 && removed.code != EXIT_NOT_FOUND {
            self.context
                .report(format!("cannot remove a fork: {}", removed.stderr));
        }
    }

    /// Sends a restore, rollback or fork, and counts it as a restore if it succeeds.
    fn restore(&mut self, words: &[&str]) {
        let restored = self.request(words).code == 0;
        self.context
            .counts
            .restores
            .fetch_add(restored.into(), Ordering::Relaxed);
    }

    fn request(&self, words: &[&str]) -> CommandOutput {
        let output = self.context.request(words, HANG_TIMEOUT);
        let mut step = format!("{}: {}", words.join(" "), output.code);
        if !output.stderr.is_empty() {
            step = format!("{step}: {}", output.stderr.trim());
        }
        self.context.log_step(&step);
        output
    }
}
