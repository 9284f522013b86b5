//! One traced thread: its stops, and a system call that the host makes in it. `ptrace` uses this.

use crate::processes::read_lossy;
use std::io;
use std::time::{Duration, Instant};

/// Limit of the wait for a thread's stop. A killed thread may never report one.
pub(crate) const STOP_TIME: Duration = Duration::from_secs(30);
pub(crate) const STOP_POLL: Duration = Duration::from_micros(50);
/// The code segment of 64-bit programs.
pub(crate) const CODE_64: u64 = 0x33;

/// A system call in a stopped thread, with everything that it overwrites: registers, blocked
/// signals, a word of code and some words of the stack.
#[cfg(target_arch = "x86_64")]
pub(crate) struct InjectedCall {
    pid: i32,
    registers: libc::user_regs_struct,
    blocked_signals: u64,
    /// The address and the original content of the overwritten code.
    code: (u64, i64),
    /// The same for the stack.
    stack: (u64, Vec<i64>),
}

pub(crate) fn check_errno(r: libc::c_long) -> io::Result<libc::c_long> {
    if r == -1 {
        Err(io::Error::last_os_error())
    } else {
        Ok(r)
    }
}

/// Waits until a traced thread stops, and returns its status.
pub(crate) fn wait_for_stop(tid: i32) -> io::Result<libc::c_int> {
    match wait_unless(tid, || is_exiting(tid))? {
        status if libc::WIFSTOPPED(status) => Ok(status),
        _ => Err(io::Error::other("it ended instead of stopping")),
    }
}

/// The end of a killed init or main thread is reported only after that of all other traced ones.
pub(crate) fn is_exiting(tid: i32) -> bool {
    let stat = read_lossy(format!("/proc/{tid}/task/{tid}/stat")).unwrap_or_default();
    let flags = stat
        .rsplit(") ")
        .next()
        .and_then(|rest| rest.split(' ').nth(6));
    let flags = flags.and_then(|flags| flags.parse::<u32>().ok());
    flags.is_none_or(|flags| flags & libc::PF_EXITING as u32 != 0)
}

/// Waits until a traced thread stops or ends, and returns its status.
pub(crate) fn wait_for_change(tid: i32) -> io::Result<libc::c_int> {
    wait_unless(tid, || false)
}

/// As [`wait_for_change`], but fails once `gives_up` says so.
pub(crate) fn wait_unless(tid: i32, gives_up: impl Fn() -> bool) -> io::Result<libc::c_int> {
    let until = Instant::now() + STOP_TIME;
    let (mut status, mut has_slept) = (0, false);
    while Instant::now() < until {
        // SAFETY: `status` is a valid place for the result.
        let found = unsafe { libc::waitpid(tid, &mut status, libc::__WALL | libc::WNOHANG) };
        match check_errno(found.into())? {
            // Most threads stop within the first sleep, and the question costs more than that.
            0 if has_slept && gives_up() => {
                return Err(io::Error::other("it is ending, or the kernel holds it"));
            }
            0 => {
                std::thread::sleep(STOP_POLL);
                has_slept = true;
            }
            _ => return Ok(status),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

#[cfg(target_arch = "x86_64")]
impl InjectedCall {
    /// The `syscall` instruction.
    const SYSCALL: i64 = 0x050f;
    /// The signal of a stop at a system call, with the mark of `PTRACE_O_TRACESYSGOOD`.
    const CALL_STOP: libc::c_int = libc::SIGTRAP | 0x80;
    /// Limit of stops on the way to one at a system call.
    const MAX_STOPS: usize = 16;

    pub(crate) fn peek(pid: i32, at: u64) -> io::Result<i64> {
        Self::peek_present(pid, at).or_else(|_| {
            let mut byte = 0u8;
            let describe = |iov_base| libc::iovec {
                iov_base,
                iov_len: 1,
            };
            let [own, theirs] = [(&raw mut byte).cast(), at as *mut _].map(describe);
            // SAFETY: it writes one byte of this function. Unlike ptrace, it waits for the page.
            unsafe { libc::process_vm_readv(pid, &own, 1, &theirs, 1, 0) };
            Self::peek_present(pid, at)
        })
    }

    fn peek_present(pid: i32, at: u64) -> io::Result<i64> {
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

    pub(crate) fn poke(pid: i32, at: u64, word: i64) -> io::Result<()> {
        // SAFETY: writes a word of the stopped process, which is restored before it runs.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_POKEDATA, pid, at as usize, word as usize) })
            .map(drop)
    }

    pub(crate) fn registers(pid: i32) -> io::Result<libc::user_regs_struct> {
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

    pub(crate) fn set_registers(pid: i32, registers: &libc::user_regs_struct) -> io::Result<()> {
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
    pub(crate) fn prepare(pid: i32, words: usize) -> io::Result<Self> {
        let registers = Self::registers(pid)?;
        if registers.cs != CODE_64 {
            return Err(io::Error::other("it is not a 64-bit program"));
        }
        let (code, stack) = (registers.rip & !7, registers.rsp & !7);
        let mut words = vec![0; words];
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

    /// Writes data for a system call into the process, and returns its address.
    pub(crate) fn write_data(&self, words: &[i64]) -> io::Result<i64> {
        for (n, word) in (0u64..).zip(words) {
            Self::poke(self.pid, self.stack.0 + 8 * n, *word)?;
        }
        Ok(self.stack.0 as i64)
    }

    /// Lets the thread run to the entry of a system call.
    fn enter(&self, number: libc::c_long, arguments: &[i64]) -> io::Result<()> {
        let pid = self.pid;
        Self::poke(pid, self.code.0, Self::SYSCALL)?;
        let mut registers = self.registers;
        registers.rip = self.code.0;
        registers.rax = number as u64;
        // -1 means "not in a system call", so the kernel restarts none.
        registers.orig_rax = u64::MAX;
        let argument = |index| arguments.get(index).map_or(0, |a: &i64| *a as u64);
        [registers.rdi, registers.rsi, registers.rdx, registers.r10] = [0, 1, 2, 3].map(argument);
        [registers.r8, registers.r9] = [4, 5].map(argument);
        Self::set_registers(pid, &registers)?;
        // CRIU resends the signals that were pending at the dump. Block them during this call.
        Self::set_blocked_signals(pid, u64::MAX)?;
        self.run_to_call_stop()
    }

    /// Leaves the thread at the entry of `exit`, with the code of its process as it was.
    pub(crate) fn enter_exit(&self) -> io::Result<()> {
        self.enter(libc::SYS_exit, &[0])?;
        Self::poke(self.pid, self.code.0, self.code.1)
    }

    /// Runs a system call, and returns its result.
    pub(crate) fn run<const N: usize>(
        &self,
        number: libc::c_long,
        arguments: [i64; N],
    ) -> io::Result<i64> {
        self.enter(number, &arguments)?;
        // The process stops again at the exit of the call.
        self.run_to_call_stop()?;
        let result = Self::registers(self.pid)?.rax as i64;
        if result < 0 {
            Err(io::Error::from_raw_os_error(
                i32::try_from(-result).unwrap_or(libc::EIO),
            ))
        } else {
            Ok(result)
        }
    }

    /// Begins a system call and interrupts it at once. Returns its result as the kernel has it.
    pub(crate) fn begin(&self, number: libc::c_long, arguments: &[i64]) -> io::Result<i64> {
        self.enter(number, arguments)?;
        // SAFETY: no pointers into this program's memory.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_INTERRUPT, self.pid, 0usize, 0usize) })?;
        self.run_to_call_stop()?;
        Ok(Self::registers(self.pid)?.rax as i64)
    }

    fn run_to_call_stop(&self) -> io::Result<()> {
        let mut signal = 0;
        for _ in 0..Self::MAX_STOPS {
            // SAFETY: no pointers into this program's memory.
            check_errno(unsafe { libc::ptrace(libc::PTRACE_SYSCALL, self.pid, 0usize, signal) })?;
            let status = wait_for_stop(self.pid)?;
            signal = match libc::WSTOPSIG(status) {
                Self::CALL_STOP => return Ok(()),
                // A process in a signal stop reports it, and returns to it when it is released.
                _ if status >> 16 == libc::PTRACE_EVENT_STOP => 0,
                // SIGSTOP cannot be blocked, and CRIU leaves one for each stopped process.
                libc::SIGSTOP => libc::SIGSTOP as usize,
                _ => {
                    let text = format!("it stopped with status {status:#x} during the system call");
                    return Err(io::Error::other(text));
                }
            };
        }
        Err(io::Error::other("signals keep it from the system call"))
    }

    /// Leaves the thread in signal delivery, where it was. There the kernel decides whether an
    /// interrupted call restarts or fails, and the inspector sees a thread that waits.
    pub(crate) fn restore(&self) -> io::Result<()> {
        let pid = self.pid;
        Self::poke(pid, self.code.0, self.code.1)?;
        for (n, word) in (0u64..).zip(&self.stack.1) {
            Self::poke(pid, self.stack.0 + 8 * n, *word)?;
        }
        Self::set_registers(pid, &self.registers)?;
        Self::set_blocked_signals(pid, self.blocked_signals)?;
        for request in [libc::PTRACE_INTERRUPT, libc::PTRACE_CONT] {
            // SAFETY: no pointers into this program's memory.
            check_errno(unsafe { libc::ptrace(request, pid, 0usize, 0usize) })?;
        }
        // This stop comes before that of any signal.
        wait_for_stop(pid).map(drop)
    }
}
