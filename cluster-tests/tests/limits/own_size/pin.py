"""Pins threads to shown CPUs in each way of the C library, and checks their real CPUs."""

import ctypes
import errno
import os
import threading

LIBC = ctypes.CDLL(None)
SYS_SCHED_GETAFFINITY = 204
Mask = ctypes.c_ulong * 16


def read_real() -> list[int]:
    mask = Mask()
    assert LIBC.syscall(SYS_SCHED_GETAFFINITY, 0, ctypes.sizeof(mask), mask) > 0
    return [cpu for cpu in range(1024) if mask[cpu // 64] >> cpu % 64 & 1]


def build_mask(cpu: int) -> ctypes.Array[ctypes.c_ulong]:
    mask = Mask()
    mask[cpu // 64] = 1 << cpu % 64
    return mask


def pin_new_thread(cpu: int) -> list[int]:
    attributes, thread, seen = Mask(), ctypes.c_ulong(), []
    start = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: seen.extend(read_real()))
    assert LIBC.pthread_attr_init(attributes) == 0
    assert LIBC.pthread_attr_setaffinity_np(attributes, 128, build_mask(cpu)) == 0
    assert LIBC.pthread_create(ctypes.byref(thread), attributes, start, None) == 0
    assert LIBC.pthread_join(thread, None) == 0
    return seen


def pin_other_thread(cpu: int) -> list[int]:
    pinned, seen, mask = threading.Event(), [], Mask()
    thread = threading.Thread(
        target=lambda: pinned.wait() and seen.extend(read_real()), daemon=True
    )
    thread.start()
    handle = ctypes.c_ulong(thread.ident or 0)
    assert LIBC.pthread_setaffinity_np(handle, 128, build_mask(cpu)) == 0
    assert LIBC.pthread_getaffinity_np(handle, 128, mask) == 0
    assert mask[cpu // 64] >> cpu % 64 & 1
    pinned.set()
    thread.join()
    return seen


real, shown = read_real(), os.sched_getaffinity(0)
step = min(len(real), len(shown))
for cpu in shown:
    expected = real[cpu % step :: step]
    assert pin_new_thread(cpu) == pin_other_thread(cpu) == expected
    os.sched_setaffinity(0, {cpu})
    assert read_real() == expected
    assert os.sched_getaffinity(0) == set(range(cpu % step, len(shown), step))
    assert LIBC.sched_getcpu() == cpu % step
    os.sched_setaffinity(0, shown)
    assert read_real() == real
try:
    os.sched_setaffinity(0, {len(shown)})
except OSError as error:
    print(errno.errorcode[error.errno or 0], len(real))
