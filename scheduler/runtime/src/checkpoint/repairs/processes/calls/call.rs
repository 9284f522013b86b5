//! System calls of x86-64, and the ways in which a stop leaves them. Pure.

use libc::user_regs_struct as Registers;
use std::time::Duration;
use tidepool_inspector::ThreadWait;

// Results as the register holds them. The kernel acts on the last three before a program sees them.
pub(super) const INTERRUPTED: i64 = -(libc::EINTR as i64);
pub(super) const NO_RESULT_YET: i64 = -(libc::ENOSYS as i64);
/// `ERESTARTSYS`: the call is repeated, unless a handler without `SA_RESTART` runs.
pub(super) const RESTART: i64 = -512;
/// `ERESTARTNOHAND`: the call is repeated, unless any handler runs.
pub(super) const RESTART_UNLESS_HANDLED: i64 = -514;
/// `ERESTART_RESTARTBLOCK`: `restart_syscall` finishes the call, unless any handler runs.
pub(super) const RESTART_FROM_BLOCK: i64 = -516;

pub(super) const INSTRUCTION_BYTES: u64 = 2;
const IO_PGETEVENTS: i64 = 333;
const FUTEX_WAIT: i64 = 455;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) number: i64,
    pub(super) arguments: [u64; 6],
}

/// The state of a call in a stopped thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// It would fail with `EINTR`.
    Cut,
    /// It would return this count, which may be a part of the whole.
    Counted(u64),
    /// The kernel repeats it from its start.
    Restarts,
    /// The kernel lets it wait for the rest of its time.
    Resumes,
    /// CRIU has set the thread before it, so a signal would not end it.
    Rewound,
}

/// The argument with a relative time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timeout {
    Millis(usize),
    Timespec(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    Write,
}

/// The meaning of the second and third arguments of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Buffer {
    Bytes,
    Vector,
    Message,
    Messages,
}

/// The groups of calls that go on in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// The kernel repeats it rightly after this result.
    Repeatable(i64),
    /// The kernel can keep its end in the thread's restart block.
    Sleep(Timeout),
    /// The kernel forgets its end.
    Wait(Timeout),
    /// `io_getevents`, which both waits and collects.
    Events,
    Transfer(Direction, Buffer),
    /// It copies to the descriptor in the first of these arguments; the second is the length.
    Copy(usize, usize),
    Accept,
    Connect,
    Random,
    /// `restart_syscall`, in place of a [`Self::Sleep`].
    Resumed,
}

impl Family {
    pub(super) fn of_number(number: i64) -> Option<Self> {
        use {Buffer::*, Direction::*, Timeout::*};
        Some(match number {
            libc::SYS_nanosleep => Self::Sleep(Timespec(0)),
            libc::SYS_clock_nanosleep => Self::Sleep(Timespec(2)),
            libc::SYS_poll => Self::Sleep(Millis(2)),
            libc::SYS_futex => Self::Sleep(Timespec(3)),
            libc::SYS_restart_syscall => Self::Resumed,
            libc::SYS_epoll_wait | libc::SYS_epoll_pwait => Self::Wait(Millis(3)),
            libc::SYS_epoll_pwait2 | libc::SYS_semtimedop => Self::Wait(Timespec(3)),
            libc::SYS_rt_sigtimedwait => Self::Wait(Timespec(2)),
            libc::SYS_io_getevents | IO_PGETEVENTS => Self::Events,
            libc::SYS_read | libc::SYS_pread64 | libc::SYS_recvfrom => Self::Transfer(Read, Bytes),
            libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2 => Self::Transfer(Read, Vector),
            libc::SYS_recvmsg => Self::Transfer(Read, Message),
            libc::SYS_recvmmsg => Self::Transfer(Read, Messages),
            libc::SYS_write | libc::SYS_pwrite64 | libc::SYS_sendto => Self::Transfer(Write, Bytes),
            libc::SYS_writev | libc::SYS_pwritev | libc::SYS_pwritev2 => {
                Self::Transfer(Write, Vector)
            }
            libc::SYS_sendmsg => Self::Transfer(Write, Message),
            libc::SYS_sendmmsg => Self::Transfer(Write, Messages),
            libc::SYS_sendfile => Self::Copy(0, 3),
            libc::SYS_splice | libc::SYS_copy_file_range => Self::Copy(2, 4),
            libc::SYS_accept | libc::SYS_accept4 => Self::Accept,
            libc::SYS_connect => Self::Connect,
            libc::SYS_getrandom => Self::Random,
            // `select` and `ppoll` write the rest of their time into their argument.
            libc::SYS_select
            | libc::SYS_pselect6
            | libc::SYS_ppoll
            | libc::SYS_pause
            | libc::SYS_rt_sigsuspend
            | libc::SYS_msgsnd
            | libc::SYS_msgrcv
            | libc::SYS_semop
            | libc::SYS_fallocate => Self::Repeatable(RESTART_UNLESS_HANDLED),
            libc::SYS_wait4
            | libc::SYS_waitid
            | libc::SYS_flock
            | libc::SYS_fcntl
            | libc::SYS_open
            | libc::SYS_openat
            | libc::SYS_openat2
            | libc::SYS_creat
            | libc::SYS_ioctl
            | libc::SYS_tee
            | libc::SYS_vmsplice
            | libc::SYS_futex_waitv
            | FUTEX_WAIT => Self::Repeatable(RESTART),
            _ => return None,
        })
    }

    /// Returns the result with which the kernel restarts such a call.
    pub(super) fn restart_code(self) -> i64 {
        match self {
            Self::Repeatable(code) => code,
            Self::Sleep(_) | Self::Wait(_) | Self::Events => RESTART_UNLESS_HANDLED,
            _ => RESTART,
        }
    }

    /// Returns whether the kernel restarts such a call with its whole time limit.
    pub(super) fn restarts_its_timer(self) -> bool {
        matches!(self, Self::Events | Self::Transfer(Direction::Read, _))
    }
}

impl Call {
    /// Finds the call that a stopped thread has not returned from.
    ///
    /// The `syscall` instruction leaves the address behind itself in `rcx`. That tells a thread in
    /// a call from one at the start of a signal handler.
    pub(super) fn find(registers: &Registers) -> Option<(Self, Progress)> {
        let (r, result) = (registers, registers.rax as i64);
        let call = Self {
            number: r.orig_rax as i64,
            arguments: [r.rdi, r.rsi, r.rdx, r.r10, r.r8, r.r9],
        };
        if r.rcx == r.rip.wrapping_add(INSTRUCTION_BYTES) {
            // A dump empties the restart block, so this call would fail.
            let is_lost = result == libc::SYS_restart_syscall;
            let progress = if is_lost {
                Progress::Cut
            } else {
                Progress::Rewound
            };
            return (is_lost || (result >= 0 && result == call.number)).then_some((call, progress));
        }
        let progress = match result {
            INTERRUPTED => Progress::Cut,
            RESTART | RESTART_UNLESS_HANDLED => Progress::Restarts,
            RESTART_FROM_BLOCK => Progress::Resumes,
            1.. => Progress::Counted(r.rax),
            _ => return None,
        };
        (r.rcx == r.rip && call.number >= 0).then_some((call, progress))
    }

    pub(super) fn with(mut self, index: usize, argument: u64) -> Self {
        self.arguments[index] = argument;
        self
    }

    /// Puts this call into the registers of a thread, as if it had ended at `ip` with `result`.
    pub(super) fn write_to(self, r: &mut Registers, ip: u64, result: i64) {
        [r.rdi, r.rsi, r.rdx, r.r10, r.r8, r.r9] = self.arguments;
        (r.orig_rax, r.rax, r.rip, r.rcx) = (self.number as u64, result as u64, ip, ip);
    }

    pub(super) fn family(&self) -> Option<Family> {
        let absolute = Some(Family::Repeatable(RESTART_UNLESS_HANDLED));
        let [_, second, _, fourth, ..] = self.arguments;
        match self.number {
            libc::SYS_clock_nanosleep if second as i32 & libc::TIMER_ABSTIME != 0 => absolute,
            libc::SYS_futex => match (second as i32 & 0x7f, fourth) {
                (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET, 0) => {
                    Some(Family::Repeatable(RESTART))
                }
                (libc::FUTEX_WAIT_BITSET, _) => absolute,
                (libc::FUTEX_WAIT, _) => Family::of_number(self.number),
                // No signal ends the wait for a lock with priority inheritance.
                _ => None,
            },
            ..0 => Some(Family::Resumed),
            number => Family::of_number(number),
        }
    }

    /// Returns the number of the call that has filled the restart block with these arguments, and
    /// the end of its wait on the host's monotonic clock.
    ///
    /// The block is a union, and a dump clears the function that tells its members apart.
    pub(super) fn match_restart_block(&self, wait: &ThreadWait) -> Option<(i64, Duration)> {
        let [first, second, third, ..] = self.arguments;
        let [head, pair, time, last] = wait.restart_block;
        let (low, high) = (pair as u32, pair >> 32);
        // A sleep has its clock there, and whether it reports the rest of its time.
        let clock = (head >> 32 <= 1).then_some(head as i32);
        let (sleep, rest) = match first {
            0..16 => (libc::SYS_clock_nanosleep, self.arguments[3]),
            _ => (libc::SYS_nanosleep, second),
        };
        let end = Duration::from_nanos(time);
        if clock == Some(libc::CLOCK_MONOTONIC) && pair == rest {
            Some((sleep, end))
        } else if clock == Some(libc::CLOCK_BOOTTIME) && pair == rest {
            Some((sleep, (end + wait.monotonic).saturating_sub(wait.boottime)))
        } else if head == first && low == second as u32 && high == u64::from(third as i32 >= 0) {
            let end = Duration::from_secs(time).saturating_add(Duration::from_nanos(last));
            Some((libc::SYS_poll, end))
        } else if head == first && low == third as u32 && high > 1 {
            Some((libc::SYS_futex, Duration::from_nanos(last)))
        } else {
            None
        }
    }
}
