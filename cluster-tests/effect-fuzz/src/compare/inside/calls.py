"""System calls that block or wait for a time in threads, over the ends of turns.

They go through ctypes, since Python itself would repeat an interrupted call.
"""

import ctypes
import errno
import os
import random
import select
import socket
import struct
import threading
import time
import tty
import zlib
from collections.abc import Callable

from area import PATIENCE, Area

LIBC = ctypes.CDLL(None, use_errno=True)
MAX_CALLS = 5
SOCKET_BUFFER = 1 << 16
# In seconds. No run lasts so long.
DAY = 86400


class Call(threading.Thread):
    """One call of the C library."""

    def __init__(self, function: str, *arguments: object) -> None:
        super().__init__(name=function, daemon=True)
        self.arguments = arguments
        self.result: object = "blocked"
        self.seconds = 0.0
        self.start()

    def run(self) -> None:
        began = time.monotonic()
        result = getattr(LIBC, self.name)(*self.arguments)
        self.seconds = time.monotonic() - began
        self.result = errno.errorcode[ctypes.get_errno()] if result == -1 else result

    def wait(self) -> object:
        self.join(PATIENCE)
        return self.result


def open_channel(kind: str) -> tuple[int, int]:
    """Returns the end to read and the end to write."""
    if kind == "pipe":
        return os.pipe()
    if kind == "terminal":
        terminal = os.openpty()
        tty.setraw(terminal[1])
        return terminal
    if kind == "unix":
        reader, writer = socket.socketpair()
    else:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER)
            writer = socket.create_connection(listener.getsockname())
            reader = listener.accept()[0]
    writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER)
    return reader.detach(), writer.detach()


def pack(layout: str, *values: int) -> object:
    return ctypes.create_string_buffer(struct.pack(layout, *values))


def pack_time(seconds: float) -> object:
    return pack("qq", *divmod(round(seconds * 1e9), 10**9))


class Calls(Area):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        # The calls that cannot end by themselves.
        self.blocked: dict[str, Call] = {}
        # For each call, the function that ends it, and its descriptors.
        self.endings: dict[str, tuple[Callable[[], object], tuple[int, ...]]] = {}

    def add(self, what: str, blocked: Call | None, end: Callable[[], object], *fds: int) -> object:
        ended = self.op_finish() if len(self.endings) == MAX_CALLS else None
        name = f"{self.make_name()} ({what})"
        self.endings[name] = end, fds
        if blocked:
            self.blocked[name] = blocked
        return name, ended

    def op_finish(self) -> object:
        name = self.choose(list(self.endings))
        self.blocked.pop(name, None)
        end, fds = self.endings.pop(name)
        seen = end()
        for fd in fds:
            os.close(fd)
        return name, seen

    def op_write_more_than_fits(self) -> object:
        kind = self.choose(["pipe", "terminal", "unix", "tcp"])
        reader, writer = open_channel(kind)
        data = self.rng.randbytes(997) * self.rng.randrange(600, 900)
        call = Call("write", writer, data, len(data))

        def drain() -> object:
            got = bytearray()
            while len(got) < len(data) and select.select([reader], [], [], PATIENCE)[0]:
                if not (part := os.read(reader, len(data))):
                    break
                got += part
            return call.wait(), len(got), zlib.crc32(got)

        return self.add(f"write, {kind}", call, drain, reader, writer)

    def op_receive_all(self) -> object:
        kind = self.choose(["unix", "tcp"])
        reader, writer = open_channel(kind)
        data, first = self.rng.randbytes(2000), self.rng.randrange(2000)
        buffer = ctypes.create_string_buffer(len(data))
        os.write(writer, data[:first])
        call = Call("recv", reader, buffer, len(data), int(socket.MSG_WAITALL))

        def send_rest() -> object:
            os.write(writer, data[first:])
            return call.wait(), buffer.raw == data

        return self.add(f"recv, {kind}", call, send_rest, reader, writer)

    def op_wait_for_input(self) -> object:
        reader, writer = open_channel("unix")
        epoll = LIBC.epoll_create1(0)
        LIBC.epoll_ctl(epoll, 1, reader, pack("=Iq", select.EPOLLIN, 0))
        LIBC.setsockopt(reader, socket.SOL_SOCKET, socket.SO_RCVTIMEO, pack_time(DAY), 16)
        watched, buffer = pack("ihh", reader, select.POLLIN, 0), ctypes.create_string_buffer(16)
        calls: dict[str, tuple[object, ...]] = {
            "poll": (watched, 1, DAY * 1000),
            "ppoll": (watched, 1, pack_time(DAY), None),
            "epoll_wait": (epoll, buffer, 1, DAY * 1000),
            "read": (reader, buffer, 16),
        }
        function = self.choose(list(calls))
        call = Call(function, *calls[function])
        fds = reader, writer, epoll
        return self.add(function, call, lambda: (os.write(writer, b"x"), call.wait()), *fds)

    def op_wait_for_semaphore(self) -> object:
        semaphore = ctypes.create_string_buffer(32)
        LIBC.sem_init(semaphore, 0, 0)
        call = Call("sem_timedwait", semaphore, pack_time(time.time() + DAY))
        return self.add(call.name, call, lambda: (LIBC.sem_post(semaphore), call.wait()))

    def op_wait_for_time(self) -> object:
        millis = self.rng.randrange(50, 600)
        calls: dict[str, tuple[object, ...]] = {
            "nanosleep": (pack_time(millis / 1000), None),
            "poll": (None, 0, millis),
            "select": (0, None, None, None, pack("qq", 0, millis * 1000)),
            "sigtimedwait": (bytes(128), None, pack_time(millis / 1000)),
        }
        function = self.choose(list(calls))
        call = Call(function, *calls[function])
        return self.add(function, None, lambda: (call.wait(), call.seconds >= millis / 1000))

    def observe(self) -> dict[str, object]:
        return {name: call.result for name, call in self.blocked.items()}
