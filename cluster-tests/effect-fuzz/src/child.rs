//! The inside of the sandbox: its first process, and the processes that this one starts. `main.rs`
//! calls [`run`] when it finds itself in a sandbox.
//!
//! The first process reads a turn (a count and as many lines) and passes each line to the process
//! in its *slot*, the number that starts the line. The other processes wait in a read of their own
//! pipe, so nothing depends on scheduling. Only after `loop` does one work on until its next line.

use std::fs::{self, File};
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::mount::{MountFlags, mount, mount_bind};
use tidepool_inspector_testing::{Inside, run_inside};

use crate::ops::{ELSEWHERE, Held};
use crate::script::SLOTS;

/// A limit for operations that hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the inside of the sandbox.
pub fn run() -> ExitCode {
    run_inside(|inside| {
        add_mounts(inside)?;
        // Blocked signals stay pending, so that they can be sent to a sleeping process.
        block_signal(libc::SIGUSR1)?;
        run_turns(inside)
    })
}

/// Mounts the overlay a second time, and the file system of POSIX message queues.
fn add_mounts(inside: &Inside) -> Result<()> {
    mount_bind(inside.dir().join("merged"), ELSEWHERE).context("mounting it elsewhere")?;
    fs::create_dir_all("/dev/mqueue")?;
    let flags = MountFlags::empty();
    mount("tp-queues", "/dev/mqueue", "mqueue", flags, None).context("mounting the queues")
}

/// A process and its pipes. The pipes of all slots exist before any process, so that each inherits
/// them.
struct Slot {
    /// 0 while the slot is empty. Slot 0, the first process, keeps that value.
    pid: i32,
    lines: (PipeReader, PipeWriter),
    answers: (PipeReader, PipeWriter),
}

fn run_turns(inside: &Inside) -> Result<()> {
    let mut slots = Vec::new();
    for _ in 0..SLOTS {
        slots.push(Slot {
            pid: 0,
            lines: std::io::pipe()?,
            answers: std::io::pipe()?,
        });
    }
    let mut held = Held::default();
    inside.report_ready()?;
    loop {
        let count: usize = read_line(libc::STDIN_FILENO, None)?.parse()?;
        let mut lines = Vec::new();
        for _ in 0..count {
            lines.push(read_line(libc::STDIN_FILENO, None)?);
        }
        for line in lines {
            let outcome = dispatch(&mut slots, &mut held, &line);
            reap();
            write_line(libc::STDOUT_FILENO, &outcome)?;
        }
        write_line(libc::STDOUT_FILENO, "end")?;
    }
}

fn dispatch(slots: &mut [Slot], held: &mut Held, line: &str) -> String {
    match try_dispatch(slots, held, line) {
        Ok(answer) => answer,
        Err(e) => format!("{e:#}").replace('\n', "; "),
    }
}

fn try_dispatch(slots: &mut [Slot], held: &mut Held, line: &str) -> Result<String> {
    let (slot, operation) = line.split_once(' ').context("SLOT OPERATION")?;
    let slot: usize = slot.parse()?;
    let words: Vec<&str> = operation.split(' ').collect();
    let number = |at: usize| -> Result<usize> { Ok(words.get(at).context("number")?.parse()?) };
    if slot == 0 && matches!(words[0], "stop" | "continue" | "kill") {
        let slot = slots.get_mut(number(1)?).context("slot")?;
        let outcome = send_signal(slot, words[0]);
        held.pids[number(1)?] = slot.pid;
        return outcome;
    }
    let answer = if slot == 0 {
        execute(slots, held, &words)
    } else {
        let it = slots.get(slot).context("slot")?;
        write_line(it.lines.1.as_raw_fd(), operation)?;
        read_line(it.answers.0.as_raw_fd(), Some(HANG_TIMEOUT)).context("HANG")?
    };
    if matches!(words[0], "fork" | "orphan")
        && let Some(pid) = answer.strip_prefix("pid ")
    {
        slots[number(1)?].pid = pid.parse()?;
        held.pids[number(1)?] = slots[number(1)?].pid;
        return Ok("ok".into());
    }
    Ok(answer)
}

fn block_signal(signal: i32) -> Result<()> {
    let mut set = std::mem::MaybeUninit::<libc::sigset_t>::zeroed();
    let old = std::ptr::null_mut();
    // SAFETY: the set is filled before it is used; the old one is not asked for.
    let answer = unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), signal);
        libc::sigprocmask(libc::SIG_BLOCK, set.as_ptr(), old)
    };
    ensure!(answer == 0, "{}", std::io::Error::last_os_error());
    Ok(())
}

/// Runs an operation here, or with the prefix `bear` in a short-lived child. Returns `ok`, `pid N`
/// after a fork, or an error message.
fn execute(slots: &[Slot], held: &mut Held, words: &[&str]) -> String {
    let outcome = match words {
        ["fork", k] => return fork(slots, held, k),
        ["orphan", k] => return fork_orphan(slots, held, k),
        ["bear", rest @ ..] => run_in_child(held, rest),
        words => held.operate(words),
    };
    match outcome {
        Ok(()) => "ok".into(),
        Err(e) => format!("{e:#}").replace('\n', "; "),
    }
}

/// Starts a process in slot `k`, which inherits everything that this one holds.
fn fork(slots: &[Slot], held: &mut Held, k: &str) -> String {
    let Some(slot) = k.parse::<usize>().ok().and_then(|k| slots.get(k)) else {
        return "no such slot".into();
    };
    // SAFETY: this process's other threads only wait, so the child can go on as it is.
    match unsafe { libc::fork() } {
        -1 => format!("fork: {}", std::io::Error::last_os_error()),
        0 => {
            held.forget_threads();
            let _ = serve(slots, held, slot);
            // SAFETY: ends the child without running what its parent registered for its own end.
            unsafe { libc::_exit(1) }
        }
        pid => format!("pid {pid}"),
    }
}

/// Starts a process in slot `k` whose parent ends immediately, so that it is reparented.
fn fork_orphan(slots: &[Slot], held: &mut Held, k: &str) -> String {
    let Ok((mut answer, mut writer)) = std::io::pipe() else {
        return "no pipe".into();
    };
    // SAFETY: this process's other threads only wait, so the child can go on as it is.
    match unsafe { libc::fork() } {
        -1 => format!("fork: {}", std::io::Error::last_os_error()),
        0 => {
            let said = fork(slots, held, k);
            let _ = writer.write_all(said.as_bytes());
            // SAFETY: ends the child without running what its parent registered for its own end.
            unsafe { libc::_exit(0) }
        }
        between => {
            drop(writer);
            let mut status = 0;
            // SAFETY: `status` outlives the call.
            unsafe { libc::waitpid(between, &raw mut status, 0) };
            // The new process also holds the write end, so reading until the end would block.
            let mut said = [0; 64];
            let got = answer.read(&mut said).unwrap_or(0);
            String::from_utf8_lossy(&said[..got]).into_owned()
        }
    }
}

fn serve(slots: &[Slot], held: &mut Held, slot: &Slot) -> Result<()> {
    loop {
        let line = read_line(slot.lines.0.as_raw_fd(), None)?;
        reap();
        let words: Vec<&str> = line.split(' ').collect();
        let answer = execute(slots, held, &words);
        write_line(slot.answers.1.as_raw_fd(), &answer)?;
        if let ["loop", name] = words[..] {
            let mut round = 0;
            while !is_readable(slot.lines.0.as_raw_fd()) {
                round += 1;
                // An operation may fail, for example because its directory is gone.
                let _ = held.work_on(name, round);
            }
        }
    }
}

/// Runs an operation in a new process that ends after it.
fn run_in_child(held: &mut Held, words: &[&str]) -> Result<()> {
    // SAFETY: this process's other threads only wait, so the child can go on as it is.
    match unsafe { libc::fork() } {
        -1 => Err(std::io::Error::last_os_error().into()),
        0 => {
            let outcome = held.operate(words);
            // SAFETY: ends the child without running what its parent registered for its own end.
            unsafe { libc::_exit(i32::from(outcome.is_err())) }
        }
        pid => {
            let mut status = 0;
            // SAFETY: `status` outlives the call.
            let waited = unsafe { libc::waitpid(pid, &raw mut status, 0) };
            ensure!(waited == pid && status == 0, "the child failed: {status}");
            Ok(())
        }
    }
}

/// Sends a signal and waits for its effect.
fn send_signal(slot: &mut Slot, what: &str) -> Result<String> {
    ensure!(slot.pid > 0, "nobody there");
    let number = match what {
        "stop" => libc::SIGSTOP,
        "continue" => libc::SIGCONT,
        _ => libc::SIGKILL,
    };
    // SAFETY: no pointers.
    let answer = unsafe { libc::kill(slot.pid, number) };
    ensure!(answer == 0, "{}", std::io::Error::last_os_error());
    let start = Instant::now();
    while start.elapsed() < HANG_TIMEOUT {
        let stat = fs::read_to_string(format!("/proc/{}/stat", slot.pid)).unwrap_or_default();
        let state = stat.rsplit(") ").next().and_then(|s| s.chars().next());
        let state = if stat.is_empty() { None } else { state };
        let has_effect = match what {
            "stop" => state == Some('T'),
            "continue" => state.is_some_and(|s| s != 'T'),
            _ => matches!(state, None | Some('Z')),
        };
        if has_effect {
            if what == "kill" {
                slot.pid = 0;
            }
            return Ok("ok".into());
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    bail!("HANG: {what} has no effect")
}

/// Reaps ended children.
pub(crate) fn reap() {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    while unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } > 0 {}
}

fn is_readable(fd: i32) -> bool {
    let mut one = libc::pollfd {
        fd,
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: one descriptor in an array of one.
    unsafe { libc::poll(&raw mut one, 1, 0) == 1 }
}

fn read_line(fd: i32, limit: Option<Duration>) -> Result<String> {
    let mut line = Vec::new();
    loop {
        if let Some(limit) = limit {
            let mut one = libc::pollfd {
                fd,
                events: libc::POLLIN,
                revents: 0,
            };
            // SAFETY: one descriptor in an array of one.
            let ready = unsafe { libc::poll(&raw mut one, 1, limit.as_millis() as i32) };
            ensure!(ready == 1, "no answer");
        }
        let mut byte = 0u8;
        // SAFETY: one byte into a byte.
        match unsafe { libc::read(fd, (&raw mut byte).cast(), 1) } {
            1 if byte == b'\n' => return Ok(String::from_utf8(line)?),
            1 => line.push(byte),
            _ => bail!("the pipe has ended"),
        }
    }
}

/// Writes one line without buffering.
fn write_line(fd: i32, line: &str) -> Result<()> {
    // SAFETY: the descriptors given are open for this process's whole life; ManuallyDrop keeps them
    // so.
    let mut out = std::mem::ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
    Ok(out.write_all(format!("{line}\n").as_bytes())?)
}
