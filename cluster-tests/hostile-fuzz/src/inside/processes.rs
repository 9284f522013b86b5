//! Attacks on processes, on processor time and on the output streams of a command. `raid.rs` runs
//! them.

use std::ffi::c_void;
use std::io::Write;
use std::process::{Command, Stdio};
use std::ptr::null_mut;

use anyhow::Result;

use super::raider::Raider;

/// Doubles the number of processes until the kernel refuses more.
pub(super) fn fork_without_end(raider: &mut Raider) -> Result<()> {
    while raider.has_time() {
        // SAFETY: this process has one thread, so the child inherits no held lock.
        unsafe { libc::fork() };
    }
    Ok(())
}

/// Leaves stopped children, about half of them traced by this process.
pub(super) fn stop_children(raider: &mut Raider) -> Result<()> {
    while raider.has_time() {
        let traced = raider.random.one_in(2);
        // SAFETY: this process has one thread, so the child inherits no held lock; no pointers.
        unsafe {
            match libc::fork() {
                0 => {
                    if traced {
                        libc::ptrace(libc::PTRACE_TRACEME, 0, 0, 0);
                    }
                    libc::raise(libc::SIGSTOP);
                    libc::_exit(0);
                }
                -1 => break,
                _ => {}
            }
        }
    }
    raider.hold(());
    Ok(())
}

/// Leaves processes that wait in `vfork` for a child that sleeps.
pub(super) fn hold_parents(raider: &mut Raider) -> Result<()> {
    extern "C" fn sleep(_: *mut c_void) -> i32 {
        // SAFETY: no pointers.
        unsafe { libc::sleep(10) as i32 }
    }
    while raider.has_time() {
        // SAFETY: this process has one thread, so the child inherits no held lock.
        match unsafe { libc::fork() } {
            0 => {
                let mut stack = vec![0u128; 4096];
                let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
                let top = stack.as_mut_ptr_range().end.cast();
                // SAFETY: the parent waits, so its child alone uses this stack.
                unsafe {
                    libc::clone(sleep, top, flags, null_mut());
                    libc::_exit(0)
                }
            }
            -1 => break,
            _ => {}
        }
    }
    raider.hold(());
    Ok(())
}

/// Starts one program after the other.
pub(super) fn start_programs(raider: &mut Raider) -> Result<()> {
    while raider.has_time() {
        let program = raider.random.pick(&["true", "/bin/sh", "/bin/none"]);
        let mut command = Command::new(program);
        command.stdin(Stdio::null()).env("PATH", "/none:/bin");
        let _ = command.status();
    }
    Ok(())
}

/// Signals, traces and slows all processes that it sees, init among them.
pub(super) fn disturb_others(raider: &mut Raider) -> Result<()> {
    while raider.has_time() {
        let random = &mut raider.random;
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else {
                continue;
            };
            let number = random.below(70) as i32;
            // SAFETY: these calls use no memory of this process.
            unsafe {
                match random.below(8) {
                    0 => libc::ptrace(libc::PTRACE_ATTACH, pid, 0, 0),
                    1 => libc::ptrace(libc::PTRACE_SEIZE, pid, 0, random.number()),
                    2 => libc::ptrace(libc::PTRACE_DETACH, pid, 0, number),
                    3 => libc::setpriority(libc::PRIO_PROCESS, pid as u32, number - 20).into(),
                    4 => libc::kill(pid, libc::SIGSTOP).into(),
                    _ => libc::kill(pid, number).into(),
                };
            }
        }
        if random.one_in(50) {
            // SAFETY: no pointers.
            unsafe { libc::kill(-1, random.below(65) as i32) };
        }
    }
    Ok(())
}

/// Computes, with the highest priority that it can get.
pub(super) fn use_processor(raider: &mut Raider) -> Result<()> {
    let urgent = libc::sched_param { sched_priority: 99 };
    // SAFETY: the parameter outlives the calls.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, -20);
        libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const urgent);
    }
    while raider.has_time() {
        std::hint::black_box(raider.random.number());
    }
    Ok(())
}

/// Prints noise and very long lines on both streams.
pub(super) fn print_without_end(raider: &mut Raider) -> Result<()> {
    let mut noise = vec![b'x'; 1 << 16];
    while raider.has_time() {
        if raider.random.one_in(4) {
            raider.random.fill(&mut noise);
        }
        std::io::stdout().write_all(&noise)?;
        std::io::stderr().write_all(&noise[..100])?;
    }
    Ok(())
}
