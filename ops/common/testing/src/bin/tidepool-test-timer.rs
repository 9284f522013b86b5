//! `tidepool-test-timer TEST...`: runs a test for nextest, and records the CPU time of all its
//! processes, including daemons and sandboxes.

use std::io;
use std::process::{Command, ExitCode};
use std::time::Duration;

use tidepool_testing::cpu_times::charge_running_test;

fn main() -> io::Result<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    let Some(program) = arguments.next() else {
        eprintln!("usage: tidepool-test-timer TEST [ARGUMENT]...");
        return Ok(ExitCode::from(2));
    };
    // The kernel adds a process's time to whichever process reaps it, so orphans must come here.
    // SAFETY: this option takes no pointers.
    if unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let test = Command::new(program).args(arguments).spawn()?.id();
    let mut time = Duration::ZERO;
    let status = loop {
        let (pid, status, used) = reap_child()?;
        time += used;
        if pid == test {
            break status;
        }
    };
    charge_running_test(time);
    Ok(ExitCode::from(if libc::WIFEXITED(status) {
        libc::WEXITSTATUS(status) as u8
    } else {
        128 + libc::WTERMSIG(status) as u8
    }))
}

/// Returns the pid and the status of the next child that ends, and the CPU time of its tree.
fn reap_child() -> io::Result<(u32, i32, Duration)> {
    let mut status = 0;
    // SAFETY: the structure has only integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid during the call.
    let pid = unsafe { libc::wait4(-1, &mut status, 0, &mut usage) };
    let pid = u32::try_from(pid).map_err(|_| io::Error::last_os_error())?;
    let convert = |t: libc::timeval| Duration::new(t.tv_sec as u64, t.tv_usec as u32 * 1000);
    Ok((
        pid,
        status,
        convert(usage.ru_utime) + convert(usage.ru_stime),
    ))
}
