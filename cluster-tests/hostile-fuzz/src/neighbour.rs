//! The well-behaved sandbox beside the hostile ones. `run.rs` times its turns, which check its
//! files and the memory of its long-lived ("resident") process.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use std::sync::atomic::Ordering;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::random::Random;

use crate::context::{Context, PROGRAM};
use crate::inside::resident::{self, Memory};

const NAME: &str = "neighbour";
const FILES: usize = 16;
/// Bytes of one file. The content must fit into one argument of a command.
const FILE_BYTES: usize = 2000;
/// Far more than a turn takes, also beside hostile sandboxes.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The kinds of turns whose times are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Reads a file.
    Clean,
    /// Writes a small file.
    Write,
    /// Changes the memory of the resident process, which is then dumped.
    Resident,
}

pub(crate) const TURNS: [(Turn, &str); 3] = [
    (Turn::Clean, "clean"),
    (Turn::Write, "write"),
    (Turn::Resident, "resident"),
];

/// The neighbour sandbox and its expected state. Errors of its methods are findings.
pub(crate) struct Neighbour<'a> {
    context: &'a Context<'a>,
    random: Random,
    files: Vec<String>,
    memory: Memory,
}

impl<'a> Neighbour<'a> {
    pub(crate) fn create(context: &'a Context<'a>, seed: u64) -> Result<Self> {
        let mount = format!("{}:/mnt:ro", context.program_dir.display());
        let words = [
            "sandbox",
            "create",
            NAME,
            "--image",
            "small",
            "--mount",
            &mount,
            "--require-processes",
        ];
        let created = context.request(&words, HANG_TIMEOUT);
        ensure!(
            created.code == 0,
            "cannot create the neighbour: {created:?}"
        );
        let mut neighbour = Self {
            context,
            random: Random::new(seed),
            files: vec![String::new(); FILES],
            memory: Memory::new(),
        };
        for number in 0..FILES {
            neighbour.write_file(number)?;
        }
        neighbour.run_program(&[PROGRAM, resident::FLAG, "start"])?;
        Ok(neighbour)
    }

    /// Runs a turn, checks its result, and returns its time.
    pub(crate) fn run_turn(&mut self, turn: Turn) -> Result<Duration> {
        let number = self.random.below(FILES as u64) as usize;
        match turn {
            Turn::Clean => self.check_file(number),
            Turn::Write => self.write_file(number),
            Turn::Resident => self.change_memory(),
        }
    }

    /// Restores the newest checkpoint, and checks that nothing is lost.
    pub(crate) fn restore(&mut self) -> Result<()> {
        let restored = self
            .context
            .request(&["restore", "--force", NAME], HANG_TIMEOUT);
        ensure!(
            restored.code == 0,
            "cannot restore the neighbour: {restored:?}"
        );
        self.context.counts.restores.fetch_add(1, Ordering::Relaxed);
        for number in 0..FILES {
            self.check_file(number)?;
        }
        self.change_memory()?;
        Ok(())
    }

    /// Overwrites all files without updating their expected contents.
    pub(crate) fn damage_files(&mut self) -> Result<()> {
        let script = format!("for n in $(seq 0 {FILES}); do echo wrong > /root/$n; done");
        self.run_program(&["sh", "-c", &script]).map(drop)
    }

    fn check_file(&mut self, number: usize) -> Result<Duration> {
        let path = format!("/root/{number}");
        let (time, stdout) = self.run_program(&["cat", &path])?;
        let right = stdout == self.files[number];
        ensure!(right, "the neighbour's file {path} holds {stdout:?}");
        Ok(time)
    }

    fn write_file(&mut self, number: usize) -> Result<Duration> {
        let mut noise = [0; FILE_BYTES / 2];
        self.random.fill(&mut noise);
        let text: String = noise.iter().map(|byte| format!("{byte:02x}")).collect();
        let path = format!("/root/{number}");
        let script = "printf %s \"$0\" > \"$1\"";
        let (time, _) = self.run_program(&["sh", "-c", script, &text, &path])?;
        self.files[number] = text;
        Ok(time)
    }

    fn change_memory(&mut self) -> Result<Duration> {
        let seed = self.random.number();
        self.memory.change(seed);
        let program = [PROGRAM, resident::FLAG, "change", &seed.to_string()];
        let (time, stdout) = self.run_program(&program)?;
        let right = stdout.trim() == self.memory.hash();
        ensure!(right, "the memory of the neighbour's process is wrong");
        Ok(time)
    }

    /// Runs a program that must succeed as one turn. Returns its time and its output.
    fn run_program(&self, program: &[&str]) -> Result<(Duration, String)> {
        let words = [&["exec", NAME, "--"], program].concat();
        let begun = Instant::now();
        let output = self.context.request(&words, HANG_TIMEOUT);
        let time = begun.elapsed();
        let failed = || format!("a turn of the neighbour failed: {program:?}: {output:?}");
        let document: Value = serde_json::from_str(&output.stdout).with_context(failed)?;
        ensure!(exit_code_of(&document) == Some(0), "{}", failed());
        self.context.counts.turns.fetch_add(1, Ordering::Relaxed);
        Ok((time, stdout_of(&document)))
    }
}
