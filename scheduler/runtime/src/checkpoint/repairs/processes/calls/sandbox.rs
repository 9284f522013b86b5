//! Goes through the threads of a sandbox, and lets their interrupted calls go on.

use super::call::{Family, INTERRUPTED, NO_RESULT_YET};
use super::process::StoppedProcess;
use super::saved::{SavedCall, StoppedCalls};
use super::shared::{WAITS, report_cut_call};
use super::thread::StoppedThread;
use super::unreachable::{is_cut, may_be_cut_32};
use super::wake::measure_sleep;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::INIT_PID;
use crate::checkpoint::frozen::sockets::run_on_own_thread;
use crate::checkpoint::frozen::tracee::CODE_64;
use crate::error::{Context, Result};
use crate::processes::{find_tracer, list_threads, read_lossy, read_task_state};
use crate::resources::cgroup::Cgroups;
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

const TRACED: &str = "a debugger traces it";

/// Thaws a cgroup, so that the calls which its freeze or a failed dump has cut short go on.
pub(crate) fn thaw_sandbox(cgroups: &Cgroups, cgroup: &str) -> Result<()> {
    let thaw = || cgroups.set_frozen(cgroup, false);
    let pids = cgroups.list_processes(cgroup).unwrap_or_default();
    let has_cut_call = |pid: &i32| {
        list_threads(&[*pid]).into_iter().any(may_be_cut)
            && StoppedProcess::read(*pid).is_some_and(|process| process.pid != INIT_PID)
    };
    if !pids.iter().any(has_cut_call) {
        return thaw();
    }
    report_traced_calls(cgroup, &pids);
    // The end of their tracer releases the threads that have not stopped.
    let thawed = run_on_own_thread(|| {
        let stopped = StoppedThreads::stop_reachable(&pids, thaw, is_held_by_kernel);
        Ok(stopped.map(|stopped| drop(continue_calls(cgroup, &stopped, &pids, None))))
    });
    thawed.context(|| "cannot start a thread to thaw the sandbox".into())?
}

/// Lets the calls of stopped processes go on, and returns them. Restored processes need the calls
/// of their dump. A call that cannot go on is reported.
#[tracing::instrument(name = "calls", level = "debug", skip_all)]
pub(crate) fn continue_calls(
    cgroup: &str,
    stopped: &StoppedThreads,
    pids: &[i32],
    dumped: Option<&[SavedCall]>,
) -> StoppedCalls {
    let dumped: Option<HashMap<_, _>> = dumped.map(|calls| {
        calls
            .iter()
            .map(|call| ((call.pid, call.sp), *call))
            .collect()
    });
    let processes = pids
        .iter()
        .filter_map(|pid| Some((*pid, StoppedProcess::read(*pid)?)));
    // Init repeats its calls by itself.
    let (inits, others): (Vec<_>, Vec<_>) = processes.partition(|(_, p)| p.pid == INIT_PID);
    let Some(&(init, _)) = inits.first() else {
        return StoppedCalls::default();
    };
    let mut found = StoppedCalls::of_rest();
    for (host_pid, process) in &others {
        let report = |number, reason: &str| report_call(cgroup, process, number, reason);
        let threads = list_threads(&[*host_pid]);
        let is_traced = !threads.iter().all(|tid| stopped.contains(*tid));
        for tid in threads {
            let wait = WAITS.get().and_then(|waits| waits.take(tid as u32));
            let registers = stopped.read_registers(tid).ok();
            let Some(registers) = registers.filter(|r| r.cs == CODE_64 && !is_traced) else {
                match wait.filter(|wait| is_cut(process, tid, wait, registers.as_ref())) {
                    Some(wait) if wait.is_64_bit => report(wait.number, TRACED),
                    Some(wait) => report(wait.number, "it is a 32-bit program"),
                    None => {}
                }
                found.next_wake = Duration::ZERO;
                continue;
            };
            let mut thread = StoppedThread {
                stopped,
                process,
                tid,
                init,
                registers,
                wait,
            };
            found.next_wake = found.next_wake.min(measure_sleep(&thread));
            let call = match &dumped {
                Some(dumped) => dumped.get(&(process.pid, registers.rsp)).copied(),
                None => thread.describe_call(),
            };
            let Some(call) = call else { continue };
            found.calls.push(call);
            if let Err(error) = thread.continue_call(call)
                && stopped.read_registers(tid).is_ok()
            {
                report(call.number, &error.to_string());
            }
        }
        if process.has_pending_stop {
            // SAFETY: no pointers. An injected call uses the signal up, and the inspector knows a
            // stopped process by it.
            unsafe { libc::kill(*host_pid, libc::SIGSTOP) };
        }
    }
    found
}

/// Threads under a debugger run at the thaw, so their results can be read only before it.
fn report_traced_calls(cgroup: &str, pids: &[i32]) {
    let is_traced = |tid: i32| {
        let status = read_lossy(format!("/proc/{tid}/status")).unwrap_or_default();
        find_tracer(&status).is_some()
    };
    for pid in pids {
        for tid in list_threads(&[*pid]) {
            if let Some(wait) = WAITS.get().and_then(|waits| waits.read(tid as u32))
                && matches!(wait.result, INTERRUPTED | 1..)
                && is_traced(tid)
                && let Some(process) = StoppedProcess::read(*pid)
                && is_cut(&process, tid, &wait, None)
            {
                report_call(cgroup, &process, wait.number, TRACED);
            }
        }
    }
}

fn report_call(cgroup: &str, process: &StoppedProcess, number: i64, reason: &str) {
    let StoppedProcess { name, pid, .. } = process;
    let text = format!("system call {number} of {name:?} (pid {pid}): {reason}");
    report_cut_call(cgroup, text);
}

/// Returns whether a thread needs a look. Most frozen threads restart their calls by themselves.
fn may_be_cut(tid: i32) -> bool {
    let Some(wait) = WAITS.get().and_then(|waits| waits.read(tid as u32)) else {
        return read_call_number(tid).is_none_or(|number| Family::of_number(number).is_some());
    };
    if !wait.is_64_bit {
        return may_be_cut_32(&wait);
    }
    Family::of_number(wait.number).is_some_and(|family| match wait.result {
        INTERRUPTED | 1.. => true,
        // CRIU has rewound it.
        0 => wait.number == libc::SYS_read,
        // The freeze has woken it, and is not complete.
        NO_RESULT_YET => wait.is_running,
        _ => wait.timer_end.is_some() && family.restarts_its_timer(),
    })
}

/// Returns whether a thread may not stop for long, and has no call to be continued. The parent of
/// a `vfork` is one.
fn is_held_by_kernel(tid: i32) -> bool {
    read_task_state(Path::new(&format!("/proc/{tid}"))) == Some('D')
        && read_call_number(tid).is_some_and(|number| Family::of_number(number).is_none())
}

/// Returns nothing for a thread that runs.
fn read_call_number(tid: i32) -> Option<i64> {
    let call = read_lossy(format!("/proc/{tid}/syscall"))?;
    call.split(' ').next()?.parse().ok()
}
