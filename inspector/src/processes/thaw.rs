//! Decides whether any process ran after a thaw. If none did, the last CRIU dump is still current.
//!
//! Scheduler counters cannot tell: the dump interrupts every thread, so all of them move.
//! [`crate::ThawWatch::poll`] passes three readings instead:
//! - `frozen`: the threads after the dump, before the thaw;
//! - `calls`: system calls and signals since just before `frozen`;
//! - `now`: the threads after the thaw.
//!
//! A thread *rests* if it sleeps in a system call, is stopped, or had already ended.
//!
//! In doubt, a thread counts as having run. `docs/design/04-what-ran-after-a-thaw.md` proves each
//! rule.

use std::collections::{HashMap, HashSet};

use super::tasks::{TaskInfo, TaskTable};
use crate::ebpf::records::{Registers, TaskRecord};
use crate::ebpf::syscall_counts::TaskSyscalls;

/// The state of a sandbox some time after a thaw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ThawOutcome {
    /// Undecided: some threads do not rest yet. Poll again in a moment.
    Pending,
    /// No process ran since the dump, and all threads rest. Final.
    Quiet {
        /// The baseline for the next [`TaskTable::ran_since`]. It includes the sandbox's init,
        /// which the decision ignores.
        tasks: TaskTable,
        /// Threads whose call returned `EINTR` and that repeated it without any other call. They
        /// executed instructions, but a restored thread executes the same ones.
        resumed: Vec<TaskInfo>,
    },
    /// Something ran, or may have run. Final. The list can be incomplete.
    Ran(Vec<ThawRan>),
}

/// A task that ran after a thaw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThawRan {
    /// The task as last read. None if it was never read, or if any task may have run.
    pub task: Option<TaskInfo>,
    /// The reason.
    pub because: ThawBecause,
}

/// Why a task counts as having run after a thaw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThawBecause {
    /// It was born after the dump.
    New,
    /// It ended after the dump.
    Gone,
    /// It was running when the watch began.
    NotFrozen,
    /// It was in user mode when it was frozen.
    UserMode,
    /// Its system call had already finished when the task was frozen.
    CallOver,
    /// Its system call may do more than wait.
    MayAct,
    /// A signal was delivered to it.
    Signal,
    /// It made another system call than the interrupted one.
    Called,
    /// It sleeps again, but was woken in between or is outside its call.
    Moved,
    /// It is not in 64-bit code on x86-64, so its registers are unknown.
    Unknown,
    /// Some system calls were not counted, or a later watch replaced this one.
    Doubt,
}

// Results of a system call as `ax` holds them: the kernel's error numbers, negated.
const EINTR: i64 = -4;
const ENOSYS: i64 = -38;
const ERESTARTSYS: i64 = -512;
const ERESTARTNOINTR: i64 = -513;
const ERESTARTNOHAND: i64 = -514;
const ERESTART_RESTARTBLOCK: i64 = -516;

/// Number of `restart_syscall` on x86-64.
const RESTART_SYSCALL: i64 = 219;

/// Length of the `syscall` instruction in bytes.
const SYSCALL_LEN: u64 = 2;

/// `TASK_INTERRUPTIBLE`.
const INTERRUPTIBLE: u32 = 0x1;
/// `__TASK_STOPPED`.
const STOPPED: u32 = 0x4;
/// States that exclude rest: uninterruptible, traced, parked, dead, waking, frozen.
const NOT_RESTING: u32 = 0x2 | 0x8 | 0x40 | 0x80 | 0x200 | 0x8000;

/// Returns whether a system call of x86-64 only waits until it has something to return.
/// `si`, `dx` and `r10` are its second, third and fourth arguments.
fn only_waits(nr: i64, si: u64, dx: u64, r10: u64) -> bool {
    const MSG_WAITALL: u64 = 0x100;
    match nr {
        // read, readv, poll, ppoll, select, pselect6
        0 | 19 | 7 | 271 | 23 | 270 => true,
        // epoll_wait, epoll_pwait, epoll_pwait2
        232 | 281 | 441 => true,
        // pause, rt_sigsuspend, rt_sigtimedwait, nanosleep, clock_nanosleep, restart_syscall
        34 | 130 | 128 | 35 | 230 | RESTART_SYSCALL => true,
        // wait4, waitid, accept, accept4
        61 | 247 | 43 | 288 => true,
        // recvfrom, recvmsg: not with MSG_WAITALL, which collects data
        45 => r10 & MSG_WAITALL == 0,
        47 => dx & MSG_WAITALL == 0,
        // futex: FUTEX_WAIT and FUTEX_WAIT_BITSET, not the locks
        202 => matches!(si & 0x7f, 0 | 9),
        // futex_waitv, futex_wait
        449 | 455 => true,
        _ => false,
    }
}

/// The activity of one thread since the freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ThreadActivity {
    /// It did not run and rests.
    Rests,
    /// It repeated its interrupted call and rests in it.
    Resumed,
    /// Undecided: it does not rest yet.
    Pending,
    Ran(ThawBecause),
}

/// Decides from the three readings, ignoring process `ignore_tgid`.
pub(crate) fn judge_thaw(
    frozen: &[TaskRecord],
    calls: &HashMap<u32, TaskSyscalls>,
    now: &[TaskRecord],
    ignore_tgid: u32,
) -> ThawOutcome {
    let mut before: HashMap<(u32, u64), &TaskRecord> = frozen
        .iter()
        .filter(|t| t.tgid != ignore_tgid)
        .map(|t| ((t.tid, t.start_boottime), t))
        .collect();
    let mut known: HashSet<u32> = before.keys().map(|(tid, _)| *tid).collect();
    let (mut ran, mut resumed, mut pending) = (Vec::new(), Vec::new(), false);
    for task in now.iter().filter(|t| t.tgid != ignore_tgid) {
        known.insert(task.tid);
        let activity = match before.remove(&(task.tid, task.start_boottime)) {
            None => ThreadActivity::Ran(ThawBecause::New),
            Some(frozen) => {
                let calls = calls.get(&task.tid).copied().unwrap_or_default();
                judge_thread(frozen, &calls, task)
            }
        };
        match activity {
            ThreadActivity::Rests => {}
            ThreadActivity::Resumed => resumed.push(TaskInfo::from(task.clone())),
            ThreadActivity::Pending => pending = true,
            ThreadActivity::Ran(because) => ran.push(ThawRan {
                task: Some(task.clone().into()),
                because,
            }),
        }
    }
    ran.extend(before.into_values().map(|gone| ThawRan {
        task: Some(gone.clone().into()),
        because: ThawBecause::Gone,
    }));
    // Tasks that were born and ended between the readings.
    let unread = calls
        .iter()
        .filter(|(tid, c)| c.tgid != ignore_tgid && !known.contains(*tid));
    ran.extend(unread.map(|_| ThawRan {
        task: None,
        because: ThawBecause::New,
    }));
    if !ran.is_empty() {
        ThawOutcome::Ran(ran)
    } else if pending {
        ThawOutcome::Pending
    } else {
        let tasks = now.iter().cloned().map(TaskInfo::from).collect();
        ThawOutcome::Quiet {
            tasks: TaskTable { tasks },
            resumed,
        }
    }
}

/// Returns whether a freeze has found every thread still in the wait in which `before` shows it.
/// `calls` are counted from before that reading.
pub(crate) fn has_stood_still(
    before: &[TaskRecord],
    calls: &HashMap<u32, TaskSyscalls>,
    frozen: &[TaskRecord],
    ignore_tgid: u32,
) -> bool {
    let is_other = |task: &&TaskRecord| task.tgid != ignore_tgid;
    let mut earlier: HashMap<(u32, u64), &TaskRecord> = (before.iter().filter(is_other))
        .map(|task| ((task.tid, task.start_boottime), task))
        .collect();
    let has_acted = |c: &TaskSyscalls| c.tgid != ignore_tgid && (c.count > 0 || c.signals > 0);
    let are_waiting = frozen.iter().filter(is_other).all(|task| {
        let found = earlier.remove(&(task.tid, task.start_boottime));
        found.is_some_and(|before| is_still_waiting(before, task))
    });
    are_waiting && earlier.is_empty() && !calls.values().any(has_acted)
}

/// A thread that has entered no call, and whose call has no result, has not left the kernel.
fn is_still_waiting(before: &TaskRecord, frozen: &TaskRecord) -> bool {
    if before.exit_state != 0 || frozen.exit_state != 0 || frozen.running != 0 {
        return before.exit_state != 0;
    }
    let (Some(old), Some(regs)) = (before.regs, frozen.regs) else {
        return false;
    };
    let has_no_result = matches!(
        regs.ax,
        ENOSYS | EINTR | ERESTARTSYS | ERESTARTNOINTR | ERESTARTNOHAND | ERESTART_RESTARTBLOCK
    );
    is_asleep(before)
        && has_no_result
        && (old.orig_ax, old.ip, old.sp) == (regs.orig_ax, regs.ip, regs.sp)
        && only_waits(regs.orig_ax, regs.si, regs.dx, regs.r10)
}

/// Decides about one thread from its frozen state, its system calls and its current state.
fn judge_thread(frozen: &TaskRecord, calls: &TaskSyscalls, now: &TaskRecord) -> ThreadActivity {
    if frozen.exit_state != 0 {
        return ThreadActivity::Rests;
    }
    if now.exit_state != 0 {
        return ThreadActivity::Ran(ThawBecause::Gone);
    }
    if frozen.running != 0 {
        return ThreadActivity::Ran(ThawBecause::NotFrozen);
    }
    // Before the check for signals: CRIU stops the thread anew with a signal.
    if was_stopped_again(frozen, calls, now) {
        return ThreadActivity::Rests;
    }
    if calls.signals > 0 {
        return ThreadActivity::Ran(ThawBecause::Signal);
    }
    let unmoved = calls.count == 0 && counters(frozen) == counters(now) && now.running == 0;
    if unmoved && is_stopped(now) {
        return ThreadActivity::Rests;
    }
    let Some(regs) = frozen.regs else {
        return ThreadActivity::Ran(ThawBecause::Unknown);
    };
    // `orig_ax` is the number of the system call, and negative outside a call.
    if regs.orig_ax < 0 {
        return ThreadActivity::Ran(ThawBecause::UserMode);
    }
    // The kernel keeps `ENOSYS` in `ax` until the call has a result.
    if regs.ax != ENOSYS {
        return judge_interrupted_call(regs, calls, now);
    }
    // The call has no result yet: the thread was frozen in the middle of its sleep.
    if calls.count > 0 {
        ThreadActivity::Ran(ThawBecause::Called)
    } else if !is_asleep(now) {
        ThreadActivity::Pending
    } else if unmoved && now.regs == frozen.regs {
        ThreadActivity::Rests
    } else {
        ThreadActivity::Ran(ThawBecause::Moved)
    }
}

/// Decides about a thread whose system call was interrupted: it has to enter that call again, and
/// no other, and rest in it.
fn judge_interrupted_call(
    regs: Registers,
    calls: &TaskSyscalls,
    now: &TaskRecord,
) -> ThreadActivity {
    // The number and the return address of the call that the thread has to enter.
    let (nr, ip) = match regs.ax {
        // The kernel restarts the call.
        ERESTARTSYS | ERESTARTNOINTR | ERESTARTNOHAND => (regs.orig_ax, regs.ip),
        ERESTART_RESTARTBLOCK => (RESTART_SYSCALL, regs.ip),
        // The program repeats the call.
        EINTR => (regs.orig_ax, regs.ip),
        // CRIU has moved `ip` back to the instruction and put the number into `ax`.
        ax if ax == regs.orig_ax => (ax, regs.ip.wrapping_add(SYSCALL_LEN)),
        _ => return ThreadActivity::Ran(ThawBecause::CallOver),
    };
    if !only_waits(regs.orig_ax, regs.si, regs.dx, regs.r10) {
        return ThreadActivity::Ran(ThawBecause::MayAct);
    }
    let call = &calls.first;
    match calls.count {
        0 => return ThreadActivity::Pending,
        1 if (call.nr, call.ip, call.sp) == (nr, ip, regs.sp) => {}
        _ => return ThreadActivity::Ran(ThawBecause::Called),
    }
    // A repeated call may have other arguments than the interrupted one.
    if !only_waits(call.nr, call.si, call.dx, call.r10) {
        return ThreadActivity::Ran(ThawBecause::MayAct);
    }
    // `nvcsw` counts sleeps, and `call.nvcsw` is its value at the entry of the call.
    // `now` is read before `calls`: the thread may have entered the call since.
    if !is_asleep(now) || now.nvcsw <= call.nvcsw {
        return ThreadActivity::Pending;
    }
    let in_call = now
        .regs
        .is_some_and(|r| (r.orig_ax, r.ip, r.sp) == (call.nr, call.ip, call.sp));
    let slept_once = now.nvcsw == call.nvcsw + 1;
    if !(in_call && slept_once) {
        ThreadActivity::Ran(ThawBecause::Moved)
    } else if regs.ax == EINTR {
        ThreadActivity::Resumed
    } else {
        ThreadActivity::Rests
    }
}

/// Returns whether a thread was stopped before the dump and is stopped again without having left
/// its call. CRIU ends the stop and releases the thread with a signal that stops it anew.
fn was_stopped_again(frozen: &TaskRecord, calls: &TaskSyscalls, now: &TaskRecord) -> bool {
    let was_in_call = frozen.regs.is_some_and(|r| r.orig_ax >= 0);
    let still_in_call = calls.count == 0 && frozen.regs == now.regs;
    frozen.stopping && was_in_call && still_in_call && now.running == 0 && is_stopped(now)
}

/// Returns whether a thread is stopped by job control.
fn is_stopped(task: &TaskRecord) -> bool {
    task.state & STOPPED != 0 && task.state & NOT_RESTING == 0
}

/// Returns whether a thread sleeps until an event wakes it.
fn is_asleep(task: &TaskRecord) -> bool {
    task.running == 0 && task.state & INTERRUPTIBLE != 0 && task.state & NOT_RESTING == 0
}

fn counters(task: &TaskRecord) -> (u64, u64, u64, u64) {
    (task.sum_exec_runtime, task.nvcsw, task.nivcsw, task.pcount)
}

#[cfg(test)]
#[path = "thaw_tests.rs"]
mod tests;
