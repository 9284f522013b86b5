//! Control over frozen processes by `ptrace`: stop their threads and run a system call in one.
//!
//! A thread that is traced and interrupted while frozen stops on its way out of the freezer, before
//! its next own instruction. CRIU works in the same way.
//!
//! `restore` uses this to make processes take their lost record locks again.

use super::record_locks::RecordLock;
use crate::error::{Context, Result};
use crate::processes::list_threads;
use std::io;
use std::marker::PhantomData;

/// Threads that stand still because they are traced. Dropping this lets them run.
///
/// Not `Send`: only the thread that seized another one may control it.
pub(super) struct StoppedThreads {
    threads: Vec<i32>,
    not_send: PhantomData<*const ()>,
}

/// A system call in a stopped thread, with everything that it overwrites: registers, blocked
/// signals, a word of code and four words of the stack.
#[cfg(target_arch = "x86_64")]
struct InjectedCall {
    pid: i32,
    registers: libc::user_regs_struct,
    blocked_signals: u64,
    /// The address and the original content of the overwritten code.
    code: (u64, i64),
    /// The same for the stack.
    stack: (u64, [i64; 4]),
}

fn check_errno(r: libc::c_long) -> io::Result<libc::c_long> {
    if r == -1 {
        Err(io::Error::last_os_error())
    } else {
        Ok(r)
    }
}

impl StoppedThreads {
    /// Traces all threads of frozen processes, calls `thaw`, and waits until they have stopped.
    pub(super) fn stop(pids: &[i32], thaw: impl FnOnce() -> Result<()>) -> Result<Self> {
        let mut this = Self {
            threads: Vec::new(),
            not_send: PhantomData,
        };
        let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_SUSPEND_SECCOMP;
        for tid in list_threads(pids) {
            let cannot_trace = || format!("cannot trace thread {tid} of the sandbox");
            // SAFETY: no pointers into our memory; the thread belongs to the restored sandbox.
            unsafe {
                check_errno(libc::ptrace(
                    libc::PTRACE_SEIZE,
                    tid,
                    0usize,
                    options as usize,
                ))
                .context(cannot_trace)?;
                this.threads.push(tid);
                check_errno(libc::ptrace(libc::PTRACE_INTERRUPT, tid, 0usize, 0usize))
                    .context(cannot_trace)?;
            }
        }
        thaw()?;
        for tid in &this.threads {
            wait_for_stop(*tid).context(|| format!("thread {tid} of the sandbox did not stop"))?;
        }
        Ok(this)
    }
}

impl Drop for StoppedThreads {
    fn drop(&mut self) {
        for tid in &self.threads {
            // SAFETY: no pointers into this program's memory. The call fails for a thread that has
            // ended, or not stopped yet. The kernel detaches the latter when this thread ends.
            unsafe { libc::ptrace(libc::PTRACE_DETACH, *tid, 0usize, 0usize) };
        }
    }
}

/// Waits until a traced thread stops, and returns its status.
fn wait_for_stop(tid: i32) -> io::Result<libc::c_int> {
    let mut status = 0;
    loop {
        // SAFETY: `status` is a valid place for the result.
        let r = unsafe { libc::waitpid(tid, &mut status, libc::__WALL) };
        if r == tid && libc::WIFSTOPPED(status) {
            return Ok(status);
        }
        if r < 0 {
            let e = io::Error::last_os_error();
            if e.kind() != io::ErrorKind::Interrupted {
                return Err(e);
            }
        } else {
            return Err(io::Error::other("it ended instead of stopping"));
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl StoppedThreads {
    /// Makes a stopped process take a record lock by a system call of its main thread.
    pub(super) fn take_lock(&self, pid: i32, lock: &RecordLock) -> Result<()> {
        let cannot_lock =
            || format!("process {pid} of the sandbox cannot take its file lock again");
        if !self.threads.contains(&pid) {
            return Err(io::Error::other("its main thread has ended")).context(cannot_lock);
        }
        let kind = if lock.write {
            libc::F_WRLCK
        } else {
            libc::F_RDLCK
        };
        // `struct flock`: type and origin (start of the file), start, length, unused pid.
        let flock = [i64::from(kind), lock.start, lock.len, 0];
        let call = InjectedCall::prepare(pid).context(cannot_lock)?;
        let result = call.run(libc::SYS_fcntl, (lock.fd, libc::F_SETLK), &flock);
        call.restore().context(cannot_lock)?;
        result.context(cannot_lock)
    }
}

#[cfg(not(target_arch = "x86_64"))]
impl StoppedThreads {
    /// Fails: injected system calls are implemented only for x86-64.
    pub(super) fn take_lock(&self, pid: i32, _: &RecordLock) -> Result<()> {
        Err(io::Error::from(io::ErrorKind::Unsupported)).context(|| {
            format!(
                "process {pid} of the sandbox cannot take its file lock again on this processor"
            )
        })
    }
}

#[cfg(target_arch = "x86_64")]
impl InjectedCall {
    /// The `syscall` instruction.
    const SYSCALL: i64 = 0x050f;
    const SYSCALL_LEN: u64 = 2;
    /// The code segment of 64-bit programs.
    const CODE_64: u64 = 0x33;

    fn peek(pid: i32, at: u64) -> io::Result<i64> {
        // SAFETY: reads a word of the stopped process. Only errno tells an error from the value -1.
        unsafe {
            *libc::__errno_location() = 0;
            let word = libc::ptrace(libc::PTRACE_PEEKDATA, pid, at as usize, 0usize);
            if word == -1 && *libc::__errno_location() != 0 {
                return Err(io::Error::last_os_error());
            }
            Ok(word)
        }
    }

    fn poke(pid: i32, at: u64, word: i64) -> io::Result<()> {
        // SAFETY: writes a word of the stopped process, which is restored before it runs.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_POKEDATA, pid, at as usize, word as usize) })
            .map(drop)
    }

    fn registers(pid: i32) -> io::Result<libc::user_regs_struct> {
        // SAFETY: zero is valid for this plain structure, which the call fills in.
        unsafe {
            let mut registers: libc::user_regs_struct = std::mem::zeroed();
            check_errno(libc::ptrace(
                libc::PTRACE_GETREGS,
                pid,
                0usize,
                &mut registers,
            ))?;
            Ok(registers)
        }
    }

    fn set_registers(pid: i32, registers: &libc::user_regs_struct) -> io::Result<()> {
        // SAFETY: the structure outlives the call.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_SETREGS, pid, 0usize, registers) }).map(drop)
    }

    fn set_blocked_signals(pid: i32, signals: u64) -> io::Result<()> {
        let (request, len) = (libc::PTRACE_SETSIGMASK, size_of::<u64>());
        // SAFETY: the mask has this length and outlives the call.
        check_errno(unsafe { libc::ptrace(request, pid, len, &signals) }).map(drop)
    }

    fn blocked_signals(pid: i32) -> io::Result<u64> {
        let (request, len, mut signals) = (libc::PTRACE_GETSIGMASK, size_of::<u64>(), 0u64);
        // SAFETY: the place for the mask has this length.
        check_errno(unsafe { libc::ptrace(request, pid, len, &mut signals) })?;
        Ok(signals)
    }

    /// Saves what the call overwrites.
    ///
    /// All threads of the process stand still, so any place will do if it is restored afterwards.
    fn prepare(pid: i32) -> io::Result<Self> {
        let registers = Self::registers(pid)?;
        if registers.cs != Self::CODE_64 {
            return Err(io::Error::other("it is not a 64-bit program"));
        }
        let (code, stack) = (registers.rip & !7, registers.rsp & !7);
        let mut words = [0; 4];
        for (n, word) in (0u64..).zip(&mut words) {
            *word = Self::peek(pid, stack + 8 * n)?;
        }
        Ok(Self {
            pid,
            registers,
            blocked_signals: Self::blocked_signals(pid)?,
            code: (code, Self::peek(pid, code)?),
            stack: (stack, words),
        })
    }

    /// Runs a system call with two numbers and a pointer to four words as arguments.
    fn run(&self, number: libc::c_long, arguments: (i32, i32), words: &[i64; 4]) -> io::Result<()> {
        let pid = self.pid;
        for (n, word) in (0u64..).zip(words) {
            Self::poke(pid, self.stack.0 + 8 * n, *word)?;
        }
        Self::poke(pid, self.code.0, Self::SYSCALL)?;
        let mut registers = self.registers;
        registers.rip = self.code.0;
        registers.rax = number as u64;
        // -1 means "not in a system call", so the kernel restarts none.
        registers.orig_rax = u64::MAX;
        registers.rdi = arguments.0 as u64;
        registers.rsi = arguments.1 as u64;
        registers.rdx = self.stack.0;
        Self::set_registers(pid, &registers)?;
        // CRIU resends the signals that were pending at the dump. Block them during this call.
        Self::set_blocked_signals(pid, u64::MAX)?;
        // The process stops at the entry and at the exit of the call.
        for _ in 0..2 {
            // SAFETY: no pointers into this program's memory.
            check_errno(unsafe { libc::ptrace(libc::PTRACE_SYSCALL, pid, 0usize, 0usize) })?;
            let status = wait_for_stop(pid)?;
            // `PTRACE_O_TRACESYSGOOD` marks a stop at a system call with 0x80.
            if libc::WSTOPSIG(status) != libc::SIGTRAP | 0x80 {
                return Err(io::Error::other(format!(
                    "it stopped with status {status:#x} during the system call"
                )));
            }
        }
        let result = Self::registers(pid)?.rax as i64;
        if result < 0 {
            Err(io::Error::from_raw_os_error(
                i32::try_from(-result).unwrap_or(libc::EIO),
            ))
        } else {
            Ok(())
        }
    }

    fn restore(&self) -> io::Result<()> {
        let pid = self.pid;
        Self::set_blocked_signals(pid, self.blocked_signals)?;
        Self::poke(pid, self.code.0, self.code.1)?;
        for (n, word) in (0u64..).zip(&self.stack.1) {
            Self::poke(pid, self.stack.0 + 8 * n, *word)?;
        }
        let mut registers = self.registers;
        // The kernel restarts an interrupted system call when the thread leaves signal delivery.
        // This thread has already left it, so restart the call here.
        if registers.orig_rax as i64 >= 0 {
            match -(registers.rax as i64) {
                // ERESTARTSYS, ERESTARTNOINTR and ERESTARTNOHAND.
                512..=514 => {
                    registers.rax = registers.orig_rax;
                    registers.rip -= Self::SYSCALL_LEN;
                }
                // ERESTART_RESTARTBLOCK.
                516 => {
                    registers.rax = libc::SYS_restart_syscall as u64;
                    registers.rip -= Self::SYSCALL_LEN;
                }
                _ => {}
            }
            registers.orig_rax = u64::MAX;
        }
        Self::set_registers(pid, &registers)
    }
}
