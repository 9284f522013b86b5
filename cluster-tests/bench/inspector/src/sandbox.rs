//! The sandbox that workloads run in, with a second overlay over `/usr`.
//!
//! Every measurement sends it *lines*: commands of `workloads::run`. Its first process runs each
//! line in a child and answers with the processor time of that child and its descendants.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Pid;
use tidepool_inspector_testing::{Inside, TestSandbox, mount_overlay, run_inside};

use crate::disk::BenchDisk;
use crate::processors::pin_to;
use crate::workloads;

pub(crate) type BenchSandbox = TestSandbox<BenchDisk>;

/// Starts a sandbox on a disk with a directory `lower`, pinned to `processor` if given.
pub(crate) fn start_sandbox(disk: BenchDisk, processor: Option<usize>) -> Result<BenchSandbox> {
    let sandbox = TestSandbox::start(disk)?;
    if let Some(processor) = processor {
        let init = Pid::from_raw(sandbox.init().cast_signed());
        pin_to(init, &[processor])?;
    }
    Ok(sandbox)
}

/// Runs a line and returns the user and system time of all its processes in microseconds.
pub(crate) fn measure_cpu_us(sandbox: &mut BenchSandbox, line: &str) -> Result<u64> {
    Ok(sandbox.run(line)?.parse()?)
}

/// Runs as the sandbox's first process and serves its lines.
pub(crate) fn run() -> ExitCode {
    run_inside(|inside| {
        // As in a real sandbox, programs come from an overlay. If that fails, use those of the
        // host.
        if let Err(e) = mount_usr_overlay(inside) {
            eprintln!("programs are not on an overlay: {e:#}");
        }
        fs::create_dir_all("tmp")?;
        fs::create_dir_all("run")?;
        inside.serve(run_line)
    })
}

/// Mounts an overlay over `/usr`.
fn mount_usr_overlay(inside: &Inside) -> Result<()> {
    let (upper, work) = (
        inside.dir().join("usr-upper"),
        inside.dir().join("usr-work"),
    );
    fs::create_dir_all(&upper)?;
    fs::create_dir_all(&work)?;
    let usr = Path::new("/usr");
    mount_overlay(usr, &upper, &work, usr)
}

/// Runs one line and returns its processor time in microseconds.
fn run_line(line: &str) -> Result<String> {
    let words: Vec<&str> = line.split(' ').collect();
    let (before, began) = (children_us()?, Instant::now());
    run_in_child(&words).with_context(|| format!("failed after {:?}", began.elapsed()))?;
    Ok((children_us()? - before).to_string())
}

/// Runs one line. `idle N` starts N processes that sleep for ever.
fn run_in_child(words: &[&str]) -> Result<()> {
    let resting = match words {
        ["idle", n] => n.parse()?,
        _ => 0u32,
    };
    for _ in 0..resting {
        // SAFETY: this process has one thread, so the child inherits no lock of another thread.
        match unsafe { libc::fork() } {
            -1 => bail!("fork: {}", std::io::Error::last_os_error()),
            0 => loop {
                // SAFETY: no pointers.
                unsafe { libc::pause() };
            },
            _ => {}
        }
    }
    if resting > 0 {
        return Ok(());
    }
    // SAFETY: this process has one thread, so the child inherits no lock of another thread.
    let pid = match unsafe { libc::fork() } {
        -1 => bail!("fork: {}", std::io::Error::last_os_error()),
        0 => {
            let outcome = workloads::run(words);
            if let Err(e) = &outcome {
                eprintln!("{words:?}: {e:?}");
            }
            // SAFETY: ends the child without running its parent's exit handlers.
            unsafe { libc::_exit(i32::from(outcome.is_err())) }
        }
        pid => pid,
    };
    let mut status = 0;
    loop {
        // Also reaps orphans of the workload.
        // SAFETY: `status` outlives the call.
        let gone = unsafe { libc::waitpid(-1, &raw mut status, 0) };
        if gone == pid {
            ensure!(status == 0, "status {status:#x}");
            return Ok(());
        }
        ensure!(gone > 0, "wait: {}", std::io::Error::last_os_error());
    }
}

/// Returns the processor time of all reaped descendants so far.
fn children_us() -> Result<u64> {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the kernel fills the structure, which outlives the call.
    let answer = unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, usage.as_mut_ptr()) };
    ensure!(
        answer == 0,
        "getrusage: {}",
        std::io::Error::last_os_error()
    );
    // SAFETY: all zeroes are a valid value already.
    let usage = unsafe { usage.assume_init() };
    let us = |t: libc::timeval| t.tv_sec as u64 * 1_000_000 + t.tv_usec as u64;
    Ok(us(usage.ru_utime) + us(usage.ru_stime))
}
