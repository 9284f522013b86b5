//! The tools for the program of a group's service. The host runs them as jobs.
//!
//! `supervise POLICY PROGRAM...` starts a program again and again, also while no daemon runs.
//! `end-all` kills what a stopped service has left.

use crate::job_options::{find_user, is_option, list_tmpfs};
use crate::{remains, sys};
use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// The pause before a restart doubles between these, as under Docker.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// After a run of this length, the pause is short again.
const GOOD_RUN: Duration = Duration::from_secs(10);
/// A restart waits at most so long for the end of the last run's processes.
const MAX_END_TIME: Duration = Duration::from_secs(10);
const END_POLL: Duration = Duration::from_millis(5);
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
    let join =
        |(name, value): (OsString, OsString)| [name.into_vec(), value.into_vec()].join(&b'=');
    let mut options = Vec::from_iter(std::env::vars_os().map(join));
    options.retain(|variable| is_option(variable));
    loop {
        let since = Instant::now();
        let (code, is_stopped) = match run_once(program, arguments, &options, &signals) {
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
        remains::end_run(&list_tmpfs(&options));
        if is_stopped_within(pause, &signals) {
            return ExitCode::from(code);
        }
        let until = Instant::now() + MAX_END_TIME;
        while remains::has_survivors() && Instant::now() < until {
            std::thread::sleep(END_POLL);
        }
        retries = retries.map(|left| left - 1);
        pause = MAX_PAUSE.min(pause * 2);
    }
}

/// Returns the exit code of one run, and whether the host has asked for its end.
fn run_once(
    program: &OsString,
    arguments: &[OsString],
    options: &[Vec<u8>],
    signals: &libc::sigset_t,
) -> io::Result<(u8, bool)> {
    let mut command = Command::new(program);
    // On a terminal, only the foreground group may read.
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    for name in options
        .iter()
        .filter_map(|own| own.split(|b| *b == b'=').next())
    {
        command.env_remove(OsStr::from_bytes(name));
    }
    let user = find_user(options);
    let reset = move || {
        sys::reset_signals();
        user.map_or(Ok(()), |uid| {
            // SAFETY: no pointers. `Command::uid` would drop the user's groups.
            sys::check(unsafe { libc::setuid(uid) }).map(drop)
        })
    };
    // SAFETY: this process has one thread, and the function only makes system calls.
    let mut child = unsafe { command.args(arguments).pre_exec(reset) }.spawn()?;
    let (pid, mut is_stopped) = (child.id() as libc::pid_t, false);
    loop {
        if let Some(status) = child.try_wait()? {
            // The program's process group ends with it.
            let _ = sys::kill(-pid, libc::SIGKILL);
            let code = status.code();
            let code = code.unwrap_or_else(|| EXIT_SIGNALLED + status.signal().unwrap_or(0));
            return Ok((code as u8, is_stopped));
        }
        if let Some(request) = wait_for_init(signals, None) {
            is_stopped |= request.is_stop;
            let _ = sys::kill(pid, request.signal);
        }
    }
}

fn is_stopped_within(pause: Duration, signals: &libc::sigset_t) -> bool {
    let until = Instant::now() + pause;
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        if wait_for_init(signals, Some(left)).is_some_and(|request| request.is_stop) {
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

/// A signal for the program.
struct SignalRequest {
    signal: libc::c_int,
    /// The host has sent it. Otherwise a process has sent it to process 1.
    is_stop: bool,
}

/// Waits for one signal, and returns it if init has sent it.
fn wait_for_init(signals: &libc::sigset_t, limit: Option<Duration>) -> Option<SignalRequest> {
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
        let is_stop = info.si_code == libc::SI_USER;
        let is_of_init = (is_stop || info.si_code == libc::SI_QUEUE) && info.si_pid() == 1;
        (signal > 0 && is_of_init).then_some(SignalRequest { signal, is_stop })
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
