import errno
import fcntl
import mmap
import os
import signal
import threading

from prelude import checkpoint, connect_pair, expect, expect_error, fork, libc

SYS_EXIT, SET_DEATH_SIGNAL, SET_NAME = 60, 1, 15
client, peer = connect_pair()
client.send(b"unread")
database = open("/tmp/database", "w+b")
database.truncate(4096)
mapping = mmap.mmap(database.fileno(), 4096)
fcntl.lockf(database, fcntl.LOCK_EX)
go_on, let_go = os.pipe()


def lose_main_thread(work):
    """Runs `work` on another thread once this one has ended."""

    def wait_and_work():
        while ") Z " not in open(f"/proc/{os.getpid()}/stat").read():
            os.sched_yield()
        work()
        os._exit(0)

    threading.Thread(target=wait_and_work).start()
    threading.Thread(target=threading.Event().wait).start()
    libc.syscall(SYS_EXIT, 0)


def describe():
    task = f"/proc/{os.getpid()}/task"
    threads = {tid: open(f"{task}/{tid}/comm").read() for tid in os.listdir(task)}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return threads, libc.gettid(), blocked, ") Z " in open(f"/proc/{os.getpid()}/stat").read()


def find_lock_taken():
    os.read(go_on, 1)
    expect_error(errno.EAGAIN, fcntl.lockf, database, fcntl.LOCK_EX | fcntl.LOCK_NB)


def check():
    libc.prctl(SET_NAME, b"worker")
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    settled, settle = os.pipe()

    def settle_and_check():
        os.write(settle, b".")
        find_lock_taken()

    children = [
        fork(lambda: (libc.prctl(SET_DEATH_SIGNAL, signal.SIGKILL), settle_and_check())),
        fork(lambda: lose_main_thread(settle_and_check)),
    ]
    expect(os.read(settled, 1) + os.read(settled, 1), b"..")
    before = describe()

    checkpoint()

    expect(describe(), before)
    expect(peer.recv(9), b"unread")
    os.write(let_go, b"..")
    expect([os.waitpid(child, 0)[1] for child in children], [0, 0])


lose_main_thread(check)
