//! Collects the signals that processes of a service send to process 1. `server` passes them on to
//! the service's program, which they would reach under Docker.

use crate::sys;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Init needs these itself, or they report its own faults.
const OWN_SIGNALS: [libc::c_int; 9] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGCHLD,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGPIPE,
    libc::SIGSEGV,
    libc::SIGSYS,
    libc::SIGTRAP,
];

/// A bit for each signal, from signal 1 on.
static WAITING: AtomicU64 = AtomicU64::new(0);

extern "C" fn on_signal(signal: libc::c_int, info: *mut libc::siginfo_t, data: *mut libc::c_void) {
    if signal == libc::SIGTERM {
        sys::on_terminate(signal, info, data);
    }
    // SAFETY: the kernel passes a valid `info`. Senders of outer pid namespaces have pid 0.
    if unsafe { (*info).si_code <= libc::SI_USER && (*info).si_pid() > 1 } {
        WAITING.fetch_or(1 << (signal - 1), Relaxed);
    }
}

/// Begins to collect signals. They interrupt only [`sys::wait_ready`].
pub(crate) fn collect_signals() {
    // SAFETY: pointers are to values on this stack. Signals without handlers are only refused.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_signal as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO;
        for signal in (1..=sys::MAX_SIGNAL).filter(|signal| !OWN_SIGNALS.contains(signal)) {
            let mut set: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut set);
            libc::sigaddset(&raw mut set, signal);
            libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

pub(crate) fn take_signals() -> impl Iterator<Item = libc::c_int> {
    let waiting = WAITING.swap(0, Relaxed);
    (1..=sys::MAX_SIGNAL).filter(move |signal| waiting & (1 << (signal - 1)) != 0)
}

/// Sends a signal in such a way that a supervisor can tell it from the host's request to stop.
pub(crate) fn pass_on(pid: libc::pid_t, signal: libc::c_int) {
    let value = libc::sigval {
        sival_ptr: std::ptr::null_mut(),
    };
    // SAFETY: the value is only a number for the receiver.
    unsafe { libc::sigqueue(pid, signal, value) };
}
