//! Tests every rule of `judge_thaw` with one change at a time.

use super::*;
use crate::ebpf::syscall_counts::SyscallEntry;

/// The address just behind the `syscall` instruction, which is two bytes long.
const PLACE: u64 = 0x7000;
const STACK: u64 = 0x9000;
const ACCEPT4: i64 = 288;
const EPOLL_WAIT: i64 = 232;
const NANOSLEEP: i64 = 35;
const FUTEX: i64 = 202;
const INIT: u32 = 1;
const TASK_UNINTERRUPTIBLE: u32 = 0x2;
const TASK_TRACED: u32 = 0x8;
const TASK_WAKING: u32 = 0x200;
const TASK_FROZEN: u32 = 0x8000;
const EXIT_ZOMBIE: u32 = 0x20;

/// One thread while frozen (`was`), its calls since (`did`), and after the thaw (`now`).
#[derive(Debug)]
struct Readings {
    was: TaskRecord,
    did: TaskSyscalls,
    now: TaskRecord,
}

fn task(orig_ax: i64, ax: i64, ip: u64) -> TaskRecord {
    TaskRecord {
        tid: 7,
        tgid: 6,
        ns_tid: 3,
        ns_tgid: 2,
        parent_tgid: 5,
        exit_state: 0,
        running: 0,
        state: INTERRUPTIBLE,
        start_boottime: 1000,
        sum_exec_runtime: 50,
        nvcsw: 10,
        nivcsw: 3,
        pcount: 13,
        comm: "server".into(),
        regs: Some(Registers {
            orig_ax,
            ax,
            ip,
            sp: STACK,
            ..Registers::default()
        }),
        stopping: false,
    }
}

/// A thread that was frozen in call `orig_ax` with result `ax`, then entered `call` and sleeps.
/// An `orig_ax` of -1 means that it was frozen in user mode.
fn readings(orig_ax: i64, ax: i64, ip: u64, call: i64) -> Readings {
    let was = task(orig_ax, ax, ip);
    let mut now = task(call, ENOSYS, PLACE);
    (now.nvcsw, now.pcount, now.sum_exec_runtime) = (12, 16, 70);
    let did = TaskSyscalls {
        tgid: 6,
        count: 1,
        signals: 0,
        first: SyscallEntry {
            nr: call,
            ip: PLACE,
            sp: STACK,
            nvcsw: 11,
            ..SyscallEntry::default()
        },
    };
    Readings { was, did, now }
}

/// A thread whose `ip` CRIU moved back to the `syscall` instruction, so that it repeats `accept4`.
fn turned_back() -> Readings {
    readings(ACCEPT4, ACCEPT4, PLACE - 2, ACCEPT4)
}

/// The expected decision.
#[derive(Debug, PartialEq)]
enum Decision {
    Rests,
    Resumed,
    Pending,
    Ran(Vec<ThawBecause>),
}

fn decide(r: &Readings) -> Decision {
    let calls = HashMap::from([(r.was.tid, r.did)]);
    to_decision(judge_thaw(
        std::slice::from_ref(&r.was),
        &calls,
        std::slice::from_ref(&r.now),
        INIT,
    ))
}

fn to_decision(thaw: ThawOutcome) -> Decision {
    match thaw {
        ThawOutcome::Pending => Decision::Pending,
        ThawOutcome::Quiet { resumed, .. } if resumed.is_empty() => Decision::Rests,
        ThawOutcome::Quiet { .. } => Decision::Resumed,
        ThawOutcome::Ran(ran) => Decision::Ran(ran.iter().map(|r| r.because).collect()),
    }
}

fn ran(because: ThawBecause) -> Decision {
    Decision::Ran(vec![because])
}

#[test]
fn thread_back_in_its_restarted_call_has_not_run() {
    assert_eq!(decide(&turned_back()), Decision::Rests);
    for ax in [ERESTARTSYS, ERESTARTNOINTR, ERESTARTNOHAND] {
        assert_eq!(
            decide(&readings(ACCEPT4, ax, PLACE, ACCEPT4)),
            Decision::Rests
        );
    }
    assert_eq!(
        decide(&readings(
            NANOSLEEP,
            ERESTART_RESTARTBLOCK,
            PLACE,
            RESTART_SYSCALL
        )),
        Decision::Rests
    );
    assert_eq!(
        decide(&readings(EPOLL_WAIT, EINTR, PLACE, EPOLL_WAIT)),
        Decision::Resumed
    );
}

#[test]
fn thread_in_another_call_place_or_stack_has_run() {
    let same = [
        readings(ACCEPT4, ACCEPT4, PLACE - 2, ACCEPT4),
        readings(ACCEPT4, ERESTARTSYS, PLACE, ACCEPT4),
        readings(EPOLL_WAIT, EINTR, PLACE, EPOLL_WAIT),
        readings(NANOSLEEP, ERESTART_RESTARTBLOCK, PLACE, RESTART_SYSCALL),
    ];
    for mut r in same {
        for change in [
            |c: &mut TaskSyscalls| c.first.nr = 0,
            |c: &mut TaskSyscalls| c.first.nr = -1,
            |c: &mut TaskSyscalls| c.first.ip += 2,
            |c: &mut TaskSyscalls| c.first.ip -= 2,
            |c: &mut TaskSyscalls| c.first.sp -= 8,
            |c: &mut TaskSyscalls| c.count = 2,
        ] {
            let kept = r.did;
            change(&mut r.did);
            assert_eq!(decide(&r), ran(ThawBecause::Called), "{:?}", r.did);
            r.did = kept;
        }
    }
}

#[test]
fn thread_outside_a_call_at_the_freeze_has_run() {
    assert_eq!(
        decide(&readings(-1, ACCEPT4, PLACE - 2, ACCEPT4)),
        ran(ThawBecause::UserMode)
    );
    // The call was over, with some bytes, an error or a connection.
    for ax in [0, 5, -11, -512 - 3] {
        assert_eq!(
            decide(&readings(ACCEPT4, ax, PLACE, ACCEPT4)),
            ran(ThawBecause::CallOver)
        );
    }
    // `read` has number 0 and returns 0 at the end of a file, which looks like a call turned back.
    assert_eq!(
        decide(&readings(0, 0, PLACE, 0)),
        ran(ThawBecause::Called),
        "the next call would have to come from two bytes further on"
    );
}

#[test]
fn thread_in_a_call_that_may_act_has_run() {
    // write, sendto, connect, io_uring_enter, flock, and unknown numbers
    for nr in [1, 44, 42, 426, 73, 9999, 0x4000_0000] {
        assert_eq!(
            decide(&readings(nr, nr, PLACE - 2, nr)),
            ran(ThawBecause::MayAct)
        );
    }
    // With the same number, the arguments decide whether a call only waits.
    // The operations are FUTEX_WAIT, FUTEX_WAIT_BITSET_PRIVATE and FUTEX_LOCK_PI.
    for (si, what) in [
        (0, Decision::Rests),
        (9 | 128, Decision::Rests),
        (6, ran(ThawBecause::MayAct)),
    ] {
        let mut r = readings(FUTEX, ERESTARTSYS, PLACE, FUTEX);
        if let Some(regs) = &mut r.was.regs {
            regs.si = si;
        }
        r.did.first.si = si;
        assert_eq!(decide(&r), what, "futex {si}");
    }
    // A repeated call may have other arguments than the interrupted one.
    let mut r = readings(FUTEX, EINTR, PLACE, FUTEX);
    r.did.first.si = 6;
    assert_eq!(decide(&r), ran(ThawBecause::MayAct));
    // recvfrom and recvmsg, with MSG_WAITALL and with MSG_DONTWAIT.
    assert!(!only_waits(45, 0, 0, 0x100) && only_waits(45, 0, 0, 0x40));
    assert!(!only_waits(47, 0, 0x100, 0) && only_waits(47, 0, 0x40, 0));
}

#[test]
fn signalled_or_woken_thread_has_run() {
    let mut r = turned_back();
    r.did.signals = 1;
    assert_eq!(decide(&r), ran(ThawBecause::Signal));
    let mut r = turned_back();
    r.now.nvcsw += 1;
    assert_eq!(decide(&r), ran(ThawBecause::Moved));
    // The thread has left the call and sleeps in a page fault.
    let mut r = turned_back();
    if let Some(regs) = &mut r.now.regs {
        regs.orig_ax = -1;
    }
    assert_eq!(decide(&r), ran(ThawBecause::Moved));
    let mut r = turned_back();
    r.now.regs = None;
    assert_eq!(decide(&r), ran(ThawBecause::Moved));
}

#[test]
fn thread_that_does_not_sleep_yet_is_pending() {
    let changes: [fn(&mut Readings); 7] = [
        |r| r.did.count = 0,
        |r| r.now.running = 1,
        |r| r.now.nvcsw = r.did.first.nvcsw,
        |r| r.now.state = TASK_UNINTERRUPTIBLE,
        |r| r.now.state = TASK_WAKING,
        |r| r.now.state = TASK_FROZEN | INTERRUPTIBLE,
        |r| r.now.state = TASK_TRACED,
    ];
    for (i, change) in changes.into_iter().enumerate() {
        let mut r = turned_back();
        change(&mut r);
        assert_eq!(decide(&r), Decision::Pending, "{i}");
    }
}

#[test]
fn thread_that_did_not_move_has_not_run() {
    let frozen_asleep = || {
        let mut r = readings(NANOSLEEP, ENOSYS, PLACE, NANOSLEEP);
        r.was.state = TASK_FROZEN;
        r.now = TaskRecord {
            state: INTERRUPTIBLE,
            ..r.was.clone()
        };
        r.did = TaskSyscalls::default();
        r
    };
    assert_eq!(decide(&frozen_asleep()), Decision::Rests);
    let mut r = frozen_asleep();
    r.now.nvcsw += 1;
    assert_eq!(decide(&r), ran(ThawBecause::Moved));
    let mut r = frozen_asleep();
    r.did.count = 1;
    assert_eq!(decide(&r), ran(ThawBecause::Called));
    let mut r = frozen_asleep();
    r.now.state = TASK_FROZEN;
    assert_eq!(decide(&r), Decision::Pending);
    // A thread that has to enter its call again and did not move is not thawed yet.
    let mut r = turned_back();
    r.now = r.was.clone();
    r.did = TaskSyscalls::default();
    assert_eq!(decide(&r), Decision::Pending);

    // Stopped by job control, in or outside a call.
    let mut r = readings(-1, 0, PLACE, 0);
    r.now = TaskRecord {
        state: STOPPED,
        ..r.was.clone()
    };
    r.did = TaskSyscalls::default();
    assert_eq!(decide(&r), Decision::Rests);
    r.now.pcount += 1;
    assert_eq!(decide(&r), ran(ThawBecause::UserMode));
}

#[test]
fn born_or_ended_task_has_run() {
    let r = turned_back();
    let none = HashMap::new();
    let calls = HashMap::from([(7, r.did)]);
    let (was, now) = (vec![r.was.clone()], vec![r.now.clone()]);
    assert_eq!(
        to_decision(judge_thaw(&[], &none, &now, INIT)),
        ran(ThawBecause::New)
    );
    assert_eq!(
        to_decision(judge_thaw(&was, &calls, &[], INIT)),
        ran(ThawBecause::Gone)
    );
    // Another thread got the same number.
    let mut other = r.now.clone();
    other.start_boottime = 2000;
    assert_eq!(
        to_decision(judge_thaw(&was, &calls, &[other], INIT)),
        Decision::Ran(vec![ThawBecause::New, ThawBecause::Gone])
    );
    // A task that was born and ended between the readings.
    let mut both = calls.clone();
    both.insert(8, r.did);
    assert_eq!(
        to_decision(judge_thaw(&was, &both, &now, INIT)),
        ran(ThawBecause::New)
    );
    // Init is ignored, but is in the baseline.
    let mut init = r.now.clone();
    (init.tid, init.tgid, init.running) = (INIT, INIT, 1);
    both.insert(
        8,
        TaskSyscalls {
            tgid: INIT,
            ..r.did
        },
    );
    let now = [init, r.now.clone()];
    let ThawOutcome::Quiet { tasks, resumed } = judge_thaw(&was, &both, &now, INIT) else {
        panic!("not quiet");
    };
    assert_eq!((tasks.tasks.len(), resumed.len()), (2, 0));

    let mut r = turned_back();
    r.now.exit_state = EXIT_ZOMBIE;
    assert_eq!(decide(&r), ran(ThawBecause::Gone));
    r.was.exit_state = EXIT_ZOMBIE;
    assert_eq!(decide(&r), Decision::Rests);
}

#[test]
fn thread_without_known_registers_has_run() {
    let mut r = turned_back();
    r.was.running = 1;
    assert_eq!(decide(&r), ran(ThawBecause::NotFrozen));
    let mut r = turned_back();
    r.was.regs = None;
    assert_eq!(decide(&r), ran(ThawBecause::Unknown));
}

#[test]
fn running_thread_outweighs_pending_ones() {
    let (a, mut b) = (turned_back(), turned_back());
    b.was.tid = 8;
    b.now.tid = 8;
    let mut waiting = a.now.clone();
    waiting.running = 1;
    b.did.count = 3;
    let calls = HashMap::from([(7, a.did), (8, b.did)]);
    let thaw = judge_thaw(&[a.was, b.was], &calls, &[waiting, b.now], INIT);
    assert_eq!(to_decision(thaw), ran(ThawBecause::Called));
}

/// A thread that was stopped in a call before the dump, and is stopped again after it.
fn stopped() -> Readings {
    let mut r = readings(ACCEPT4, ERESTARTSYS, PLACE, ACCEPT4);
    r.was.stopping = true;
    r.now = TaskRecord {
        state: STOPPED,
        stopping: false,
        nvcsw: 12,
        ..r.was.clone()
    };
    r.did = TaskSyscalls {
        signals: 1,
        ..TaskSyscalls::default()
    };
    r
}

#[test]
fn thread_stopped_again_after_the_dump_has_not_run() {
    assert_eq!(decide(&stopped()), Decision::Rests);
    for (change, because) in [
        // It was not stopped when it was dumped.
        (
            (|r| r.was.stopping = false) as fn(&mut Readings),
            ThawBecause::Signal,
        ),
        // It entered another call, or reached another place.
        (|r| r.did.count = 1, ThawBecause::Signal),
        (
            |r| r.now.regs = task(ACCEPT4, ERESTARTSYS, PLACE + 2).regs,
            ThawBecause::Signal,
        ),
        // Between two readings in user mode it may have done anything.
        (
            |r| {
                r.was.regs = task(-1, 0, PLACE).regs;
                r.now.regs = r.was.regs;
            },
            ThawBecause::Signal,
        ),
        (|r| r.now.state = INTERRUPTIBLE, ThawBecause::Signal),
        (|r| r.now.running = 1, ThawBecause::Signal),
    ] {
        let mut r = stopped();
        change(&mut r);
        assert_eq!(decide(&r), Decision::Ran(vec![because]), "{r:?}");
    }
}

#[test]
fn thread_has_stood_still_only_in_the_same_unfinished_wait() {
    let before = [task(ACCEPT4, ENOSYS, PLACE)];
    let judge = |frozen: &[TaskRecord], count: u32, signals: u32| {
        let did = TaskSyscalls {
            tgid: 6,
            count,
            signals,
            first: SyscallEntry::default(),
        };
        has_stood_still(&before, &HashMap::from([(7, did)]), frozen, INIT)
    };
    let waiting = [task(ACCEPT4, ERESTARTSYS, PLACE)];
    assert!(judge(&waiting, 0, 0) && judge(&before, 0, 0));
    assert!(!judge(&waiting, 1, 0) && !judge(&waiting, 0, 1) && !judge(&[], 0, 0));
    assert!(!judge(&[task(ACCEPT4, 5, PLACE)], 0, 0));
    assert!(!judge(&[task(-1, ERESTARTSYS, PLACE)], 0, 0));
    let writer = [task(1, ENOSYS, PLACE)];
    assert!(!has_stood_still(&writer, &HashMap::new(), &writer, INIT));
}
