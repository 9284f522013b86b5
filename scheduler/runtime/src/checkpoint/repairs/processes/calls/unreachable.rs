//! Tells whether a call that cannot go on was cut short: one of a 32-bit program, or of a process
//! under a debugger. `sandbox` reports such calls.

use super::call::{Buffer, Call, Direction, Family, INTERRUPTED};
use super::plan::{Continuation, Planner, ProcessView};
use super::process::{NarrowProcess, StoppedProcess};
use super::stub::Frame;
use crate::processes::read_lossy;
use libc::user_regs_struct as Registers;
use tidepool_inspector::ThreadWait;

/// By this call, 32-bit programs make calls on sockets, with the arguments in memory.
const SOCKETCALL: i64 = 102;
/// The stack of a plan that is never carried out.
const ANY_STACK: u64 = 1 << 30;

/// Returns whether the call of a 32-bit thread needs a closer look.
pub(super) fn may_be_cut_32(wait: &ThreadWait) -> bool {
    let counts = wait.number == SOCKETCALL || widen_number(wait.number).is_some();
    is_interrupted(wait) || (counts && wait.result > 0)
}

/// Judges the call of a thread. Only its tracer has the `registers`.
pub(super) fn is_cut(
    process: &StoppedProcess,
    tid: i32,
    wait: &ThreadWait,
    registers: Option<&Registers>,
) -> bool {
    if wait.number < 0 || wait.result <= 0 {
        return is_interrupted(wait);
    }
    let arguments = match registers {
        // After a dump, `/proc` takes them from the registers of 64-bit calls.
        Some(r) if !wait.is_64_bit => Some([r.rbx, r.rcx, r.rdx, r.rsi, r.rdi, r.rbp]),
        _ => read_arguments(tid, wait.number),
    };
    let Some(arguments) = arguments else {
        return is_partial_write(wait);
    };
    let (number, done) = (wait.number, wait.result as u64);
    let call = Call { number, arguments };
    if wait.is_64_bit {
        return has_rest(process, call, done);
    }
    let process = NarrowProcess(process);
    widen_call(&process, call).is_some_and(|call| has_rest(&process, call, done))
}

fn is_interrupted(wait: &ThreadWait) -> bool {
    wait.number >= 0 && wait.result == INTERRUPTED
}

/// Judges a thread that is not at rest, so that only one of its arguments is known.
fn is_partial_write(wait: &ThreadWait) -> bool {
    let number = if wait.is_64_bit {
        Some(wait.number)
    } else {
        widen_number(wait.number)
    };
    number.and_then(Family::of_number) == Some(Family::Transfer(Direction::Write, Buffer::Bytes))
        && wait.result < wait.third_argument as i64
}

/// Returns whether the same call of another process would have to go on.
fn has_rest(process: &dyn ProcessView, call: Call, done: u64) -> bool {
    let mut planner = Planner {
        process,
        frame: Frame::new(ANY_STACK),
        call,
        done,
        time_left: None,
    };
    let plan = call.family().map(|family| planner.plan(family));
    !matches!(plan, None | Some(Ok(Continuation::Finished)))
}

/// Returns nothing for a thread that runs, or is in another call by now.
fn read_arguments(tid: i32, number: i64) -> Option<[u64; 6]> {
    let line = read_lossy(format!("/proc/{tid}/syscall"))?;
    let words = line.strip_prefix(&format!("{number} 0x"))?.split(" 0x");
    let words = words.map_while(|word| u64::from_str_radix(word, 16).ok());
    Vec::from_iter(words.take(6)).try_into().ok()
}

/// Returns a 64-bit call that counts as this 32-bit one does.
fn widen_call(process: &NarrowProcess<'_>, call: Call) -> Option<Call> {
    let mut arguments = call.arguments.map(|word| u64::from(word as u32));
    let number = if call.number == SOCKETCALL {
        // From `linux/net.h`, each with its arguments up to the flags.
        let (number, count) = match arguments[0] {
            9 | 11 => (libc::SYS_sendto, 4),
            10 | 12 => (libc::SYS_recvfrom, 4),
            16 => (libc::SYS_sendmsg, 3),
            17 => (libc::SYS_recvmsg, 3),
            19 => (libc::SYS_recvmmsg, 4),
            20 => (libc::SYS_sendmmsg, 4),
            _ => return None,
        };
        let words = process.read_words(arguments[1], count).ok()?;
        arguments[..count].copy_from_slice(&words);
        number
    } else {
        widen_number(call.number)?
    };
    // Time limits come in two sizes. Without one, every short count is reported.
    if matches!(number, libc::SYS_recvmmsg | libc::SYS_io_getevents) {
        arguments[4] = 0;
    }
    Some(Call { number, arguments })
}

/// Maps the calls of `asm/unistd_32.h` that return a count. Their variants with an offset or with
/// wider numbers count alike.
fn widen_number(number: i64) -> Option<i64> {
    Some(match number {
        3 | 180 => libc::SYS_read,
        4 | 181 => libc::SYS_write,
        145 | 333 | 378 => libc::SYS_readv,
        146 | 334 | 379 => libc::SYS_writev,
        187 | 239 => libc::SYS_sendfile,
        247 | 385 | 416 => libc::SYS_io_getevents,
        313 => libc::SYS_splice,
        337 | 417 => libc::SYS_recvmmsg,
        345 => libc::SYS_sendmmsg,
        355 => libc::SYS_getrandom,
        369 => libc::SYS_sendto,
        370 => libc::SYS_sendmsg,
        371 => libc::SYS_recvfrom,
        372 => libc::SYS_recvmsg,
        377 => libc::SYS_copy_file_range,
        _ => return None,
    })
}
