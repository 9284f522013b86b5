"""Keeps one thread blocked in each kind of system call, and reports how the calls end.

    start   returns when all calls are blocked; `start generates` takes the busy ones
    rest    prints whether the interrupted waits go on with less than their whole time
    finish  lets all calls end, and prints one line for each

A row is a function that returns its call, and a function that lets the call end.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import select
import signal
import socket
import struct
import sys
import termios
import threading
import time
import tty

NUMBERS = dict(
    read=0, write=1, open=2, poll=7, readv=19, writev=20, select=23, pause=34, nanosleep=35,
    sendfile=40, connect=42, accept=43, sendto=44, recvfrom=45, sendmsg=46, recvmsg=47, wait4=61,
    semget=64, semop=65, msgget=68, msgsnd=69, msgrcv=70, flock=73, rt_sigtimedwait=128, futex=202,
    io_setup=206, io_getevents=208, semtimedop=220, clock_nanosleep=230, epoll_wait=232,
    pselect6=270, ppoll=271, splice=275, epoll_pwait=281, recvmmsg=299, sendmmsg=307,
    getrandom=318, copy_file_range=326, io_pgetevents=333, epoll_pwait2=441,
)  # fmt: skip
DATA = random.Random(1).randbytes(400_000)
LONG, SHORT = 7200, 2
STREAMS = ["unix", "tcp"]
KINDS = ["pipe", "terminal", *STREAMS]
ROWS = {}
kept = []
finishing = threading.Event()

# Loads the number and six arguments from an array, makes the call, and stores all seven back.
code = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, 7)
moves = "48{0}03 48{0}7b08 48{0}7310 48{0}5318 4c{0}5320 4c{0}4328 4c{0}4b30"
code.write(bytes.fromhex(f"53 4889fb {moves.format('8b')} 0f05 {moves.format('89')} 5b c3"))
enter = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(ctypes.addressof(ctypes.c_char.from_buffer(code)))


def call(name, *arguments):
    registers = (ctypes.c_long * 7)(NUMBERS[name], *arguments)
    before = registers[1:]
    enter(registers)
    if registers[1:] != before:
        return "changed registers"
    return errno.errorcode.get(-registers[0], registers[0])


def keep(thing):
    kept.append(thing)
    return thing


def place(content):
    return ctypes.addressof(keep(ctypes.create_string_buffer(content)))


def words(*values):
    return place(struct.pack(f"{len(values)}q", *values))


SOURCE = place(DATA)


def vector(address, size):
    third = size // 3
    return words(address, 3, 0, 0, address + 3, third, address + 3 + third, size - 3 - third), 4


def transfer(name, fd, address, size, flags=0):
    if name.endswith("v"):
        return name, fd, *vector(address, size)
    if name.endswith("msg"):
        return name, fd, words(0, 0, *vector(address, size), 0, 0, 0), flags
    return name, fd, address, size, flags


def new_socket(kind):
    new = keep(socket.socket(socket.AF_UNIX if kind == "unix" else socket.AF_INET))
    for option in socket.SO_SNDBUF, socket.SO_RCVBUF:
        new.setsockopt(socket.SOL_SOCKET, option, 32768)
    if kind == "tcp":
        new.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 4096)
    return new


def listen(kind):
    server = new_socket(kind)
    server.bind("" if kind == "unix" else ("127.0.0.1", 0))
    server.listen(0)
    return server


def connect(kind, server):
    client = new_socket(kind)
    client.connect(server.getsockname())
    return client


def open_pair(kind, writes=False):
    """Returns the descriptor of the blocked call, and its other end."""
    if kind == "pipe":
        return os.pipe()[:: -1 if writes else 1]
    if kind == "terminal":
        master, terminal = os.openpty()
        tty.setraw(terminal)
        return terminal, master
    if kind == "datagram":
        return [end.detach() for end in socket.socketpair(type=socket.SOCK_DGRAM)]
    with listen(kind) as server:
        return connect(kind, server).fileno(), server.accept()[0].detach()


def set_option(fd, option, value):
    keep(socket.socket(fileno=fd)).setsockopt(socket.SOL_SOCKET, option, value)


def limit(fd, seconds):
    for option in socket.SO_RCVTIMEO, socket.SO_SNDTIMEO:
        set_option(fd, option, struct.pack("2q", seconds, 0))
    return fd


def set_terminal(fd, minimum, tenths):
    settings = termios.tcgetattr(fd)
    settings[6][termios.VMIN], settings[6][termios.VTIME] = minimum, tenths
    termios.tcsetattr(fd, termios.TCSANOW, settings)
    return fd


def open_data():
    if not os.path.exists("data"):
        with open("data", "wb") as file:
            file.write(DATA)
    return os.open("data", os.O_RDONLY)


def rows(names, kinds=("",), variants=("",)):
    def add(row):
        for case in ((n, k, v) for n in names.split() for k in kinds for v in variants):
            ROWS[" ".join(filter(None, (row.__name__, *case)))] = row, case
        return row

    return add


@rows("write writev", KINDS)
@rows("sendto sendmsg sendfile splice", STREAMS)
@rows("write sendmsg", STREAMS, ["timed"])
def writes(name, kind, variant):
    own, other = open_pair(kind, writes=True)
    if variant:
        limit(own, LONG)
    arguments = transfer(name, own, SOURCE, len(DATA))
    if name == "sendfile":
        arguments = name, own, open_data(), words(0), len(DATA)
    if name == "splice":
        source, sink = os.pipe()
        fcntl.fcntl(sink, fcntl.F_SETPIPE_SZ, len(DATA))
        os.write(sink, DATA)
        arguments = name, source, 0, own, 0, 2 * len(DATA)

    def drain(thread):
        got = b""
        while thread.is_alive():
            got += os.read(other, 65536) if select.select([other], [], [], 0.01)[0] else b""
        threading.Thread(target=os.write, args=(own, b"the end")).start()
        while not got.endswith(b"the end"):
            got += os.read(other, 65536)
        return got == DATA + b"the end"

    return arguments, drain


@rows("read readv", KINDS)
@rows("read", ["terminal", *STREAMS], ["minimum"])
@rows("recvfrom recvmsg", STREAMS, ["", "timed", "all", "all timed"])
@rows("recvfrom", ["tcp"], ["all peek"])
@rows("recvfrom", ["datagram"], ["", "timed"])
def reads(name, kind, variant):
    (own, other), buffer = open_pair(kind), place(50)
    flags = socket.MSG_WAITALL * ("all" in variant) | socket.MSG_PEEK * ("peek" in variant)
    if "timed" in variant:
        limit(own, LONG)
    if variant == "minimum" and kind == "terminal":
        set_terminal(own, 50, 0)
    elif variant == "minimum":
        set_option(own, socket.SO_RCVLOWAT, 50)
    early = os.write(other, DATA[:10]) if flags or variant == "minimum" else 0

    def feed(thread):
        os.write(other, DATA[early:100])
        thread.join()
        return ctypes.string_at(buffer, 50) == DATA[:50]

    return transfer(name, own, buffer, 50, flags), feed


@rows("read", ["terminal"], ["echo", "small writes"])
def queues(name, _, variant):
    """Bytes wait in a terminal with the usual settings, while the thread waits for a pipe."""
    (master, terminal), (own, other), lines = os.openpty(), os.pipe(), 0
    if variant == "echo":
        os.write(master, b"one\rtwx\x7fo\x04\x04three\n")
    else:
        os.set_blocking(terminal, False)
        while select.select([], [terminal], [], 0.1)[1]:
            lines += os.write(terminal, b"\n")

    def read_all(fd):
        while select.select([fd], [], [], 0)[0]:
            yield os.read(fd, 65536)

    def drain(_):
        os.write(other, b"x")
        output = b"".join(read_all(master))
        return list(read_all(terminal)), output == b"\r\n" * lines if lines else output

    return (name, own, place(1), 1), drain


@rows("recvmmsg sendmmsg", ["datagram"])
def messages(name, kind, _):
    (own, other), count = open_pair(kind), 600
    headers = words(*[0, 0, words(place(8), 8), 1, 0, 0, 0, 0] * count)
    os.write(other, b"first")

    def serve(thread):
        moved = 0
        while thread.is_alive() and moved < count - 1:
            waits = ([], [other]) if name == "recvmmsg" else ([other], [])
            if any(select.select(*waits, [], 0.01)):
                os.write(other, b"next") if name == "recvmmsg" else os.read(other, 8)
                moved += 1

    return (name, own, headers, count), serve


def wait_for_input(name, fd, seconds):
    millis, timespec = (seconds * 1000, words(seconds, 0)) if seconds else (-1, 0)
    if "select" in name:
        return name, fd + 1, place((1 << fd).to_bytes(128, "little")), 0, 0, timespec
    if "epoll" not in name:
        return name, words(fd | select.POLLIN << 32), 1, millis if name == "poll" else timespec
    epoll = keep(select.epoll())
    epoll.register(fd, select.EPOLLIN)
    mask = words(1 << signal.SIGUSR2 - 1)
    return name, epoll.fileno(), place(12), 1, timespec if name[-1] == "2" else millis, mask, 8


POLLS = "poll ppoll select pselect6 epoll_wait epoll_pwait epoll_pwait2"


@rows(POLLS, KINDS, ["timed"])
@rows(POLLS, ["pipe"])
def polls(name, kind, variant):
    own, other = open_pair(kind)
    return wait_for_input(name, own, variant and LONG), lambda _: os.write(other, b"x")


@rows("accept", STREAMS, ["", "timed"])
def accepts(name, kind, variant):
    server = listen(kind)
    return (name, limit(server.fileno(), LONG * bool(variant))), lambda _: bool(
        connect(kind, server)
    )


@rows("connect", ["unix"], ["", "timed"])
def connects(name, kind, variant):
    server = listen(kind)
    connect(kind, server)
    address = struct.pack("H", socket.AF_UNIX) + server.getsockname()
    own = limit(new_socket(kind).fileno(), LONG * bool(variant))
    return (name, own, place(address), len(address)), lambda _: bool(keep(server.accept()))


def wait_for_semaphore(name, seconds):
    return (
        name,
        call("semget", 0, 1, 0o600),
        place(struct.pack("3h", 0, -1, 0)),
        1,
        words(seconds, 0),
    )


@rows("futex", variants=["", "timed", "absolute"])
@rows("semop semtimedop msgrcv flock rt_sigtimedwait")
def waits(name, _, variant):
    if name == "futex":
        word, is_absolute = words(5), variant == "absolute"
        timespec = words(LONG + is_absolute * int(time.monotonic()), 0) if variant else 0
        return (name, word, 128 + 9 * is_absolute, 5, timespec, 0, -1), lambda _: call(
            name, word, 129, 1
        )
    if name.startswith("sem"):
        arguments = wait_for_semaphore(name, LONG)
        return arguments, lambda _: call(
            "semop", arguments[1], place(struct.pack("3h", 0, 1, 0)), 1
        )
    if name == "msgrcv":
        queue = call("msgget", 0, 0o600)
        return (name, queue, place(16), 8), lambda _: call("msgsnd", queue, words(1, 2), 8)
    if name == "flock":
        holder = open_data()
        fcntl.flock(holder, fcntl.LOCK_EX)
        return (name, open_data(), fcntl.LOCK_EX), lambda _: fcntl.flock(holder, fcntl.LOCK_UN)
    arguments = name, words(1 << signal.SIGUSR2 - 1), 0, words(LONG, 0), 8
    return arguments, lambda thread: send_signal(thread, signal.SIGUSR2)


def send_signal(thread, number):
    return thread.is_alive() and signal.pthread_kill(thread.ident, number)


@rows("pause nanosleep poll epoll_wait read write", ["pipe"])
def signalled(name, kind, _):
    own = open_pair(kind, writes=name == "write")[0]
    if "poll" in name:
        arguments = wait_for_input(name, own, LONG)
    elif name in ("read", "write"):
        arguments = name, own, SOURCE, len(DATA)
    else:
        arguments = name, words(LONG, 0), words(0, 0)
    return arguments, lambda thread: send_signal(thread, signal.SIGUSR1)


@rows("nanosleep futex semtimedop rt_sigtimedwait io_getevents io_pgetevents")
@rows("clock_nanosleep", variants=["REALTIME", "MONOTONIC", "BOOTTIME"])
@rows(POLLS, ["pipe"])
@rows("read", ["terminal", *STREAMS])
@rows("accept", STREAMS)
def expires(name, kind, variant):
    """Returns a function for the call, which is repeated so that every checkpoint meets it."""
    timespec = words(SHORT, 0)
    if name in POLLS.split():
        own = open_pair(kind)[0]
        if "epoll" not in name:
            return lambda: wait_for_input(name, own, SHORT), None
        arguments = wait_for_input(name, own, SHORT)
    elif name == "read":
        own = open_pair(kind)[0]
        set_terminal(own, 0, 10 * SHORT) if kind == "terminal" else limit(own, SHORT)
        arguments = name, own, place(1), 1
    elif name == "accept":
        arguments = name, limit(listen(kind).fileno(), SHORT)
    elif name.startswith("io_"):
        context = ctypes.c_long()
        call("io_setup", 1, ctypes.addressof(context))
        arguments = name, context.value, 1, 1, place(32), timespec
    elif name == "semtimedop":
        arguments = wait_for_semaphore(name, SHORT)
    elif name == "clock_nanosleep":
        arguments = name, getattr(time, f"CLOCK_{variant}"), 0, timespec
    else:
        arguments = {
            "nanosleep": (name, timespec),
            "futex": (name, words(5), 128, 5, timespec),
            "rt_sigtimedwait": (name, words(1 << 40), 0, timespec, 8),
        }[name]
    return lambda: arguments, None


@rows("read getrandom")
def generates(name, *_):
    """These calls never wait, but they look for signals after each page."""
    size = 2 << 20
    source = [os.open("/dev/urandom", os.O_RDONLY)] * (name == "read")
    arguments = name, *source, place(size), size
    return lambda: arguments, None


class Row(threading.Thread):
    def __init__(self, name):
        super().__init__(name=name, daemon=True)
        row, case = ROWS[name]
        self.arguments, self.release = row(*case)
        self.results = set()

    def run(self):
        if self.release:
            result = call(*self.arguments)
            is_descriptor = self.arguments[0] == "accept" and isinstance(result, int)
            self.results.add("a descriptor" if is_descriptor else str(result))
        while not self.release and not (finishing.is_set() and self.results):
            began = time.monotonic()
            result = call(*self.arguments())
            # The kernel counts some limits in ticks, which may lag behind this clock.
            is_early = self.name.startswith("expires") and time.monotonic() - began < SHORT * 0.9
            self.results.add(f"{result}{' early' * is_early}")

    def read_call(self):
        try:
            with open(f"/proc/self/task/{self.native_id}/syscall") as file:
                call = [int(word, 0) for word in file.read().split()]
            # A thread that waits for a page has three numbers.
            return call if len(call) > 3 else []
        except (OSError, ValueError):
            return []

    def wait_until_blocked(self, is_own=lambda call: call):
        while self.release and self.is_alive() and not is_own(self.read_call()):
            time.sleep(0.005)

    def finish(self):
        self.wait_until_blocked()
        released = self.release and self.release(self)
        self.join()
        return f"{self.name}: {', '.join(sorted(self.results))}; {released}\n"


def serve(ready, is_busy):
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    threading.stack_size(1 << 18)
    table = {name: Row(name) for name in ROWS if name.startswith("generates") == is_busy}
    for row in table.values():
        row.start()
    for row in filter(lambda row: row.release, table.values()):
        own = [NUMBERS[row.arguments[0]], row.arguments[1]]
        row.wait_until_blocked(lambda call, own=own: call[:2] == own)
    blocked = time.monotonic()
    # The waits get some age from the first ones that expire.
    while not all(row.release or row.results for row in table.values()):
        time.sleep(0.05)
    most_millis = (LONG - (time.monotonic() - blocked) / 2) * 1000
    server = socket.socket(socket.AF_UNIX)
    server.bind("\0blocked-calls")
    server.listen()
    os.write(ready, b"x")
    while not finishing.is_set():
        with server.accept()[0] as client:
            if client.recv(16) == b"finish":
                finishing.set()
                for row in table.values():
                    client.sendall(row.finish().encode())
                continue
            for name, index in ("polls epoll_wait pipe timed", 4), ("accepts accept tcp timed", 3):
                while not (found := table[name].read_call()) and table[name].is_alive():
                    time.sleep(0.005)
                client.sendall(b"shorter\n" if 0 < found[index] < most_millis else b"whole\n")


def main(command, part=""):
    os.chdir("/tmp")
    if command != "start":
        client = socket.socket(socket.AF_UNIX)
        client.connect("\0blocked-calls")
        client.sendall(command.encode())
        while text := client.recv(4096):
            os.write(1, text)
        return
    waiting, ready = os.pipe()
    if os.fork():
        os.close(ready)
        if not os.read(waiting, 1):
            with open("calls.log") as log:
                sys.exit(log.read())
        return
    os.setsid()
    for fd in range(3):
        os.dup2(os.open("calls.log", os.O_RDWR | os.O_CREAT), fd)
    serve(ready, part == "generates")
    os._exit(0)


main(*sys.argv[1:])
