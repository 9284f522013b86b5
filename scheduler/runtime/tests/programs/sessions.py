import ctypes
import os
import signal

from prelude import checkpoint, expect, fork, libc, stay

SET_DEATH_SIGNAL, SET_SUBREAPER, GET_SUBREAPER = 1, 36, 37
done, report = os.pipe()


def settle():
    os.write(report, b".")
    stay()


def orphan(work):
    os.waitpid(fork(lambda: fork(work)), 0)


def daemon(work):
    os.waitpid(fork(lambda: (os.setsid(), fork(work))), 0)


def found_session_after_fork():
    fork(settle)
    os.setsid()
    fork(settle)
    settle()


def lead_with_orphan():
    os.setsid()
    orphan(settle)
    settle()


def die_with_parent():
    os.read(adopted, 1)
    libc.prctl(SET_DEATH_SIGNAL, signal.SIGKILL)
    settle()


def leave_own_group():
    group = os.getpgrp()
    os.setpgid(0, 0)
    fork(settle)
    os.setpgid(0, group)
    settle()


def stop_in_own_group():
    os.setpgid(0, 0)
    os.read(adopted, 1)
    os.kill(os.getpid(), signal.SIGSTOP)


def wait_for_stop():
    os.waitid(os.P_ALL, 0, os.WSTOPPED | os.WNOWAIT)


def describe():
    processes = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/stat") as stat:
                name, rest = stat.read().split(") ")
        except (FileNotFoundError, ProcessLookupError):
            continue
        state, parent, group, session = rest.split()[:4]
        # The test's own commands come and go, each with a parent process.
        is_other_parent = name.endswith("(init") and int(pid) not in (1, os.getppid())
        if "bash" not in name and "cat" not in name and not is_other_parent:
            processes[pid] = (state == "Z", state == "T", parent, group, session)
    return processes


# Below init: `helper & exec setsid server` in a session whose leader has ended, twice.
daemon(lambda: (fork(found_session_after_fork), fork(found_session_after_fork)))
# An orphan in the session of a zombie.
zombie = fork(lambda: (os.setsid(), fork(settle)))
os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
expect(len(b"".join(os.read(done, 1) for _ in range(7))), 7)
# Below a subreaper: orphans of ended and of living leaders.
libc.prctl(SET_SUBREAPER, 1)
adopted, adopt = os.pipe()
daemon(settle)
daemon(found_session_after_fork)
daemon(die_with_parent)
daemon(stop_in_own_group)
os.write(adopt, b"..")
wait_for_stop()
fork(lead_with_orphan)
fork(leave_own_group)
expect(len(b"".join(os.read(done, 1) for _ in range(9))), 9)
# Init reaps the ended process of the first daemon on its own.
while sum(is_zombie for is_zombie, *_ in describe().values()) > 1:
    os.sched_yield()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
before = describe()

checkpoint()

# A restored process enters its stop again, which its parent is told.
wait_for_stop()
expect(describe(), before)
is_subreaper = ctypes.c_int()
libc.prctl(GET_SUBREAPER, ctypes.byref(is_subreaper))
expect(is_subreaper.value, 1)
expect(os.waitpid(-1, os.WNOHANG), (zombie, 0))
expect(os.waitpid(-1, os.WNOHANG), (0, 0))
pending = signal.sigtimedwait([signal.SIGCHLD], 0)
assert pending is None or pending.si_code == os.CLD_STOPPED, pending
