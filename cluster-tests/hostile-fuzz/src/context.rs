//! The state that all threads of a run share: the daemon, the phase, counts and findings.

use std::collections::VecDeque;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tidepool_cluster_tests::{CommandOutput, TestHost};

/// Set by a signal to end the run early, with everything cleaned up.
pub(crate) static STOP: AtomicBool = AtomicBool::new(false);

/// The path of this program in sandboxes. `/mnt` exists in the image, so the mount writes nothing
/// to the upper.
pub(crate) const PROGRAM: &str = "/mnt/fuzz";
/// Time for requests that only a broken daemon fails to answer, even for a hostile sandbox.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(300);
/// Steps of the hostile sandboxes that a finding names.
const REMEMBERED_STEPS: usize = 20;

/// Counts of the run so far.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) attacks: AtomicU64,
    pub(crate) turns: AtomicU64,
    pub(crate) restores: AtomicU64,
}

/// Whether the hostile sandboxes are to pause, attack ("rage") or end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Quiet,
    Raging,
    Over,
}

struct Shared {
    phase: Phase,
    /// Hostile sandboxes that are not paused.
    raging: usize,
    steps: VecDeque<String>,
    findings: Vec<String>,
}

pub(crate) struct Context<'a> {
    pub(crate) host: &'a TestHost,
    /// The host's directory with this program.
    pub(crate) program_dir: &'a Path,
    pub(crate) counts: Counts,
    verbose: bool,
    started: Instant,
    shared: Mutex<Shared>,
    changed: Condvar,
}

impl<'a> Context<'a> {
    pub(crate) fn new(host: &'a TestHost, program_dir: &'a Path, verbose: bool) -> Self {
        Self {
            host,
            program_dir,
            counts: Counts::default(),
            verbose,
            started: Instant::now(),
            shared: Mutex::new(Shared {
                phase: Phase::Quiet,
                raging: 0,
                steps: VecDeque::new(),
                findings: Vec::new(),
            }),
            changed: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `tidepool` with these arguments. After `limit`, kills it and reports a finding.
    pub(crate) fn request(&self, words: &[&str], limit: Duration) -> CommandOutput {
        let client = self.host.command(words);
        let mut command = Command::new("timeout");
        command
            .arg("--signal=KILL")
            .arg(limit.as_secs().to_string());
        command.arg(client.get_program()).args(client.get_args());
        let sent = Instant::now();
        let output = command.stdin(Stdio::null()).output();
        let output = output.expect("timeout runs").into();
        if sent.elapsed() >= limit {
            let seconds = limit.as_secs();
            self.report(format!(
                "no answer for {seconds} s: tidepool {}",
                words.join(" ")
            ));
        }
        output
    }

    /// Records a fault. The run ends with it.
    pub(crate) fn report(&self, finding: String) {
        // A signal ends the clients too, so their errors say nothing.
        if STOP.load(Ordering::Relaxed) {
            return;
        }
        let at = self.started.elapsed().as_secs();
        let mut shared = self.lock();
        // `run.rs` checks the host periodically, so it reports a lasting fault many times.
        if shared.findings.contains(&finding) {
            return;
        }
        eprintln!("FOUND after {at} s: {finding}");
        if shared.findings.is_empty() {
            shared.steps.iter().for_each(|step| eprintln!("    {step}"));
        }
        shared.findings.push(finding);
    }

    pub(crate) fn is_ending(&self) -> bool {
        STOP.load(Ordering::Relaxed) || !self.lock().findings.is_empty()
    }

    pub(crate) fn take_findings(&self) -> Vec<String> {
        std::mem::take(&mut self.lock().findings)
    }

    /// Records a step of a hostile sandbox.
    pub(crate) fn log_step(&self, step: &str) {
        let step = format!("{:5} s {step}", self.started.elapsed().as_secs());
        if self.verbose {
            eprintln!("{step}");
        }
        let mut shared = self.lock();
        shared.steps.push_back(step);
        if shared.steps.len() > REMEMBERED_STEPS {
            shared.steps.pop_front();
        }
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.lock().phase = phase;
        self.changed.notify_all();
    }

    pub(crate) fn phase(&self) -> Phase {
        self.lock().phase
    }

    /// Waits until a hostile sandbox may rage. Returns false if the run is over.
    pub(crate) fn begin_raging(&self) -> bool {
        let mut shared = self.lock();
        while shared.phase == Phase::Quiet {
            let woken = self.changed.wait(shared);
            shared = woken.unwrap_or_else(PoisonError::into_inner);
        }
        shared.raging += usize::from(shared.phase == Phase::Raging);
        shared.phase == Phase::Raging
    }

    /// Notes that a hostile sandbox is paused.
    pub(crate) fn end_raging(&self) {
        self.lock().raging -= 1;
    }

    pub(crate) fn count_raging(&self) -> usize {
        self.lock().raging
    }
}
