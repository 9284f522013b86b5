"""A server that ticks, and offers every way to be touched. `mod.rs` starts it.

It counts the touches that reach it and the orders that it follows. Its name shows that count to
the host, which can read the name without touching the server. Orders come as a change of its timer
slack, which is no touch either.
"""

import ctypes
import fcntl
import mmap
import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

TICK_S = 0.01
IN_CREATE, IN_CLOSE_WRITE, IPC_CREAT, PR_SET_NAME, PR_SET_PTRACER = 0x100, 8, 0o1000, 15, 0x59616D61
PR_SET_TIMERSLACK, PR_GET_TIMERSLACK = 29, 30
# The slack without an order. `mod.rs` has this number too.
NO_ORDER = 50021
libc = ctypes.CDLL(None)
libc.shmat.restype = ctypes.c_void_p


def create(path: str) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT)


def share(fd: int) -> mmap.mmap:
    os.ftruncate(fd, 8)
    return mmap.mmap(fd, 8)


def bind(address: str | tuple[str, int], kind: socket.SocketKind) -> socket.socket:
    bound = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET, kind)
    bound.bind(address)
    if kind == socket.SOCK_STREAM:
        bound.listen()
    return bound


class Server:
    def __init__(self) -> None:
        self.count = 0
        self.spool = os.open("spool", os.O_RDONLY)
        self.program = os.open("/bin/sh", os.O_RDONLY)
        self.open_inputs()
        self.open_memory()
        self.log, self.closed, self.lock = create("log"), create("closed"), create("lock")
        create("held")
        fcntl.flock(self.lock, fcntl.LOCK_EX)
        fcntl.lockf(self.lock, fcntl.LOCK_EX)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        libc.prctl(PR_SET_PTRACER, ctypes.c_long(-1))
        Path("facts").write_text(f"{os.getpid()} {ctypes.addressof(self.private)}")

    def open_inputs(self) -> None:
        addresses: list[str | tuple[str, int]] = ["/w/unix", "\0abstract", ("127.0.0.1", 8000)]
        self.listeners = [bind(address, socket.SOCK_STREAM) for address in addresses]
        self.udp = bind(("127.0.0.1", 8000), socket.SOCK_DGRAM)
        datagrams = bind("/w/datagrams", socket.SOCK_DGRAM).detach()
        os.mkfifo("fifo")
        (pipe, writer), (master, terminal) = os.pipe(), os.openpty()
        os.symlink(f"/proc/{os.getpid()}/fd/{writer}", "pipe")
        os.symlink(os.ttyname(terminal), "terminal")
        inotify = libc.inotify_init()
        os.makedirs("outer/watched")
        os.close(create("watched-file"))
        libc.inotify_add_watch(inotify, b"outer/watched", IN_CREATE)
        libc.inotify_add_watch(inotify, b"watched-file", IN_CLOSE_WRITE)
        self.inputs = [0, self.udp.fileno(), datagrams, create("fifo"), pipe, master, inotify]
        self.own_pair = socket.socketpair()

    def open_memory(self) -> None:
        memfd, removed = os.memfd_create("shared"), create("removed")
        os.unlink("removed")
        os.symlink(f"/proc/{os.getpid()}/fd/{memfd}", "memfd")
        os.symlink(f"/proc/{os.getpid()}/fd/{removed}", "nameless")
        self.mapped, self.shm = share(create("mapped")), share(create("/dev/shm/shared"))
        self.private = ctypes.c_uint8()
        segment = libc.shmat(libc.shmget(7, 8, IPC_CREAT | 0o600), None, 0)
        self.flags = [self.private, ctypes.c_uint8.from_address(segment)]
        self.flags += map(ctypes.c_uint8.from_buffer, (self.shm, share(memfd), share(removed)))

    def follow(self, order: int) -> None:
        number = b"%d" % self.count

        def start_thread() -> None:
            thread = threading.Thread()
            thread.start()
            thread.join()

        def close_file() -> None:
            os.close(self.closed)
            self.closed = os.open("/dev/null", os.O_RDONLY)

        def open_file() -> None:
            os.close(self.closed)
            self.closed = create("closed")

        harmless: dict[str, Callable[[], object]] = {
            "thread": start_thread,
            "stat": lambda: os.path.exists("spool/task"),
            "access": lambda: os.access("spool/task", os.R_OK),
            "readlink": lambda: os.readlink("pipe"),
            "miss": lambda: libc.open(b"spool/task", os.O_RDONLY),
            "read": lambda: os.close(os.open("facts", os.O_RDONLY)),
            "list": lambda: libc.getdents64(self.spool, ctypes.create_string_buffer(99), 99),
            "fstat": lambda: os.fstat(self.spool),
            "read-held": lambda: os.pread(self.program, 1, 0),
            "list-processes": lambda: os.listdir("/proc"),
            "read-init": lambda: os.close(os.open("/proc/1/cmdline", os.O_RDONLY)),
            "probe-init": lambda: os.kill(1, 0),
        }
        counted: dict[str, Callable[[], object]] = {
            "close": close_file,
            "open": open_file,
            "append": lambda: os.write(self.log, number),
            "create": lambda: Path("created").write_bytes(number),
            "chmod": lambda: os.chmod("facts", 0o644),
            "store": lambda: self.mapped.__setitem__(slice(1, 8), number.zfill(7)),
            "store-shm": lambda: self.shm.__setitem__(slice(1, 8), number.zfill(7)),
            "print": lambda: os.write(1, number),
            "send": lambda: self.udp.sendto(number, ("127.0.0.1", 8001)),
            "spawn": lambda: subprocess.call("true"),
            "lock": lambda: fcntl.flock(self.lock, fcntl.LOCK_EX),
        }
        for name, act in (harmless | counted).items():
            if int.from_bytes(name.encode(), "big") % NO_ORDER == order:
                act()
                self.count += name in counted

    def tick(self) -> None:
        libc.prctl(PR_SET_NAME, b"count %d" % self.count)
        for ready in select.select([*self.inputs, *self.listeners], [], [], TICK_S)[0]:
            if isinstance(ready, socket.socket):
                ready.accept()[0].close()
            else:
                os.read(ready, 4096)
            self.count += 1
        for flag in self.flags:
            if flag.value:
                flag.value, self.count = 0, self.count + 1
        if signal.SIGUSR1 in signal.sigpending():
            signal.sigwait([signal.SIGUSR1])
            self.count += 1
        # Traffic among servers is no touch.
        self.own_pair[0].send(b"x")
        self.own_pair[1].recv(1)
        if (order := libc.prctl(PR_GET_TIMERSLACK)) != NO_ORDER:
            self.follow(order)
            libc.prctl(PR_SET_TIMERSLACK, NO_ORDER)


os.makedirs("/w/spool")
os.chdir("/w")
server = Server()
while True:
    server.tick()
