//! The tools for the program of a group's service. The host runs them as jobs.
//!
//! `supervise POLICY PROGRAM...` starts a program again and again, also while no daemon runs.
//! `end-all` kills what a stopped service has left.

use crate::sys;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// The pause before a restart doubles between these, as under Docker.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// After a run of this length, the pause is short again.
const GOOD_RUN: Duration = Duration::from_secs(10);
/// The exit codes of a shell.
const EXIT_CANNOT_RUN: u8 = 127;
const EXIT_SIGNALLED: i32 = 128;

/// `POLICY` is `always`, or the number of restarts after failures.
pub(crate) fn supervise(arguments: &[OsString]) -> ExitCode {
    let [policy, program, arguments @ ..] = arguments else {
        return ExitCode::from(EXIT_CANNOT_RUN);
    };
    let mut retries: Option<u64> = policy.to_str().and_then(|count| count.parse().ok());
    let (signals, mut pause) = (block_signals(), MIN_PAUSE);
    loop {
        let since = Instant::now();
        let (code, is_stopped) = match run_once(program, arguments, &signals) {
            Ok(ended) => ended,
            Err(e) => {
                eprintln!("tidepool: cannot run {}: {e}", program.display());
                return ExitCode::from(EXIT_CANNOT_RUN);
            }
        };
        if since.elapsed() >= GOOD_RUN {
            pause = MIN_PAUSE;
        }
        let is_done = retries.is_some_and(|left| left == 0 || code == 0);
        if is_stopped || is_done {
            return ExitCode::from(code);
        }
        if code != 0 {
            // `tidepool sandbox create` looks for the start of this line.
            let note = format!("tidepool: restarting the program, which ended with code {code}\n");
            let _ = io::stderr().write_all(note.as_bytes());
        }
        if is_stopped_within(pause, &signals) {
            return ExitCode::from(code);
        }
        retries = retries.map(|left| left - 1);
        pause = MAX_PAUSE.min(pause * 2);
    }
}

/// Returns the exit code of one run, and whether the host has asked for its end.
fn run_once(
    program: &OsString,
    arguments: &[OsString],
    signals: &libc::sigset_t,
) -> io::Result<(u8, bool)> {
    let mut command = Command::new(program);
    // On a terminal, only the foreground group may read.
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    let reset = || {
        sys::reset_signals();
        Ok(())
    };
    // SAFETY: this process has one thread, and the function only makes system calls.
    let mut child = unsafe { command.args(arguments).pre_exec(reset) }.spawn()?;
    let (pid, mut is_stopped) = (child.id() as libc::pid_t, false);
    loop {
        if let Some(status) = child.try_wait()? {
            // The next run must not meet the workers of this one.
            let _ = sys::kill(-pid, libc::SIGKILL);
            let code = status.code();
            let code = code.unwrap_or_else(|| EXIT_SIGNALLED + status.signal().unwrap_or(0));
            return Ok((code as u8, is_stopped));
        }
        if let Some(signal) = wait_for_host(signals, None) {
            is_stopped = true;
            let _ = sys::kill(pid, signal);
        }
    }
}

fn is_stopped_within(pause: Duration, signals: &libc::sigset_t) -> bool {
    let until = Instant::now() + pause;
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        if wait_for_host(signals, Some(left)).is_some() {
            return true;
        }
    }
    false
}

fn block_signals() -> libc::sigset_t {
    // SAFETY: the pointers are to a value on this stack.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut());
        all
    }
}

/// Waits for one signal, and returns it if init has sent it for the host.
fn wait_for_host(signals: &libc::sigset_t, limit: Option<Duration>) -> Option<libc::c_int> {
    // SAFETY: the pointers are to values on this stack, for which zero is valid.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let signal = match limit {
            None => libc::sigwaitinfo(signals, &raw mut info),
            Some(limit) => {
                let mut time: libc::timespec = std::mem::zeroed();
                (time.tv_sec, time.tv_nsec) = (limit.as_secs() as _, limit.subsec_nanos().into());
                libc::sigtimedwait(signals, &raw mut info, &raw const time)
            }
        };
        (signal > 0 && info.si_code == libc::SI_USER && info.si_pid() == 1).then_some(signal)
    }
}

pub(crate) fn end_all() -> ExitCode {
    // Outside of a sandbox, this would end the programs of the whole machine.
    if std::os::unix::process::parent_id() != 1 || !std::path::Path::new("/.tidepool").is_dir() {
        return ExitCode::FAILURE;
    }
    // SAFETY: no pointers. The kernel spares init and the caller.
    unsafe { libc::kill(-1, libc::SIGKILL) };
    ExitCode::SUCCESS
}
