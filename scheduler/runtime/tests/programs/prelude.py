"""Precedes every program of checkpoint_repairs.rs. Failures go to /tmp/failure."""

import ctypes
import os
import signal
import socket
import sys
import threading

# A program is appended to this text, and imports it by name.
sys.modules["prelude"] = sys.modules[__name__]
os.dup2(os.open("/tmp/failure", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
os.mkfifo("/tmp/go")
libc = ctypes.CDLL(None, use_errno=True)
threading.excepthook = lambda failure: (os.write(2, repr(failure).encode()), os._exit(1))
IN_CREATE = 0x100


def checkpoint():
    """Waits while the test dumps and restores the sandbox."""
    open("/tmp/ready", "w").close()
    with open("/tmp/go") as go:
        go.read()
    # Ends a program whose checks would wait for ever.
    signal.alarm(120)


def expect(seen, wanted):
    assert seen == wanted, f"saw {seen!r:.2000}, wanted {wanted!r:.2000}"


def expect_error(number, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return expect(error.errno, number)
    raise AssertionError(f"{call} of {arguments} did not fail")


def fork(work):
    """Runs `work` in a child, which then ends."""
    pid = os.fork()
    if pid == 0:
        work()
        os._exit(0)
    return pid


def stay():
    while True:
        signal.pause()


def read_exactly(connection, count):
    data = bytearray()
    while len(data) < count:
        part = connection.recv(count - len(data))
        assert part, f"the stream ended after {len(data)} of {count} bytes"
        data += part
    return bytes(data)


def fill(connection):
    """Sends random bytes until the connection takes no more, and returns them."""
    sent = bytearray()
    while True:
        block = os.urandom(1 << 16)
        try:
            sent += block[: connection.send(block, socket.MSG_DONTWAIT)]
        except BlockingIOError:
            return bytes(sent)


def connect_pair(host="127.0.0.1", server=None):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    server = server or socket.create_server((host, 0), family=family)
    client = socket.socket(family)
    client.connect((host, server.getsockname()[1]))
    return client, server.accept()[0]


def listen_unix(path, kind=socket.SOCK_STREAM):
    server = socket.socket(socket.AF_UNIX, kind)
    server.bind(path)
    server.listen()
    return server


def connect_unix(path, kind=socket.SOCK_STREAM):
    client = socket.socket(socket.AF_UNIX, kind)
    client.connect(path)
    return client


def watch(paths, mask):
    watcher = libc.inotify_init1(os.O_NONBLOCK)
    for path in paths:
        assert libc.inotify_add_watch(watcher, os.fsencode(path), mask) > 0
    return watcher
