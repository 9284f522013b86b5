"""Counts the CPU time of a host's daemon, with all programs that it starts. `costs.py` uses it.

The times in /proc lack every process that outlives its parent, such as the one in which runc
compiles the filter of system calls. A counter of the kernel's perf events includes them.
"""

import ctypes
import os
import struct
from concurrent.futures import ThreadPoolExecutor

from benches.cluster import Cluster
from benches.machine import BenchError

# These numbers are those of x86-64 and of perf_event_open(2).
SYS_PERF_EVENT_OPEN = 298
TYPE_SOFTWARE = 1
TASK_CLOCK = 1
DISABLED = 1 << 0
INHERIT = 1 << 1
ENABLE_ON_EXEC = 1 << 12
FD_CLOEXEC = 1 << 3
# The type, the size, the event, three unused fields, the flags, and unused fields again.
ATTRIBUTES = struct.Struct("IIQ24xQ16x")


def open_counter() -> int:
    """Opens a counter of the programs that this thread starts, and of all their descendants."""
    flags = DISABLED | INHERIT | ENABLE_ON_EXEC
    attributes = ATTRIBUTES.pack(TYPE_SOFTWARE, ATTRIBUTES.size, TASK_CLOCK, flags)
    libc = ctypes.CDLL(None, use_errno=True)
    counter = libc.syscall(SYS_PERF_EVENT_OPEN, attributes, 0, -1, -1, ctypes.c_ulong(FD_CLOEXEC))
    if counter < 0:
        cause = os.strerror(ctypes.get_errno())
        raise BenchError(f"cannot count CPU time with the kernel's perf events: {cause}")
    return int(counter)


class CountedCluster(Cluster):
    """A cluster of one host, whose CPU time is counted."""

    def add_host(self) -> None:
        # The thread starts nothing else, and so the counter has nothing else.
        with ThreadPoolExecutor(1) as thread:
            self._counter = thread.submit(open_counter).result()
            self._daemons.callback(os.close, self._counter)
            thread.submit(super().add_host).result()

    def read_cpu_ms(self) -> float:
        return int.from_bytes(os.read(self._counter, 8), "little") / 1e6
