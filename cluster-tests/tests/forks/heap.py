"""A server whose memory has a known content. Each line on /tmp/in names a check, whose result
goes to /tmp/out. Every check has regions of its own, so that it finds them untouched."""

import ctypes
import os
import random
import sqlite3
import struct
import threading
import traceback

PAGE, PAGES, REGIONS = 4096, 256, 32
SIZE = PAGE * PAGES
PRIVATE, FIXED = 0x22, 0x10
MOVE_TO = 3
DONTNEED, DONTFORK, HUGEPAGE, WIPEONFORK = 4, 10, 14, 18
ZEROS = bytes(PAGE)

libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long


def call(number, *arguments):
    result = libc.syscall(*map(ctypes.c_long, (number, *arguments)))
    assert result != -1, (number, ctypes.get_errno())
    return result


def mmap(size, at=0, access=3):
    return call(9, at, size, access, PRIVATE | (FIXED if at else 0), -1, 0)


def munmap(at, size):
    call(11, at, size)


def mremap(at, size, new_size, flags=0, to=0):
    return call(25, at, size, new_size, flags, to)


def madvise(at, size, advice):
    call(28, at, size, advice)


def content(region, page):
    return struct.pack("<II", region + 1, page) * (PAGE // 8)


def read(at, page=0):
    return ctypes.string_at(at + page * PAGE, PAGE)


def check(region, pages=range(PAGES), at=None):
    for page in pages:
        assert read(at or START[region], page) == content(region, page), (region, page)


def check_zeros(at, pages):
    for page in pages:
        assert read(at, page) == ZEROS, page


def fill(region, at):
    for page in range(PAGES):
        ctypes.memmove(at + page * PAGE, content(region, page), PAGE)
    return at


def in_child(work):
    pid = os.fork()
    if pid == 0:
        try:
            work()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0


def system_calls():
    reader, writer = os.pipe()
    call(1, writer, START[0], PAGE)
    call(0, reader, START[0] + 9 * PAGE + 8, 8)
    assert read(START[0], 9) == content(0, 9)[:8] + content(0, 0)[:8] + content(0, 9)[16:]
    os.close(reader)
    os.close(writer)


def changed_mappings():
    madvise(START[1] + PAGE, 2 * PAGE, DONTNEED)
    mmap(PAGE, START[1] + 5 * PAGE)
    check_zeros(START[1], [1, 2, 5])
    check(1, [0, 3, 4, 6])
    mremap(START[2], SIZE, 8 * PAGE)
    mremap(START[2], 8 * PAGE, SIZE)
    check_zeros(START[2], range(8, PAGES))
    check(2, range(8))
    START[3] = mremap(START[3], SIZE, 2 * SIZE, MOVE_TO, mmap(2 * SIZE))
    check(3, range(0, PAGES, 2))
    check_zeros(START[3], [PAGES, 2 * PAGES - 1])


def forks():
    madvise(START[4], SIZE // 2, WIPEONFORK)
    madvise(START[5], SIZE, DONTFORK)

    def look():
        check_zeros(START[4], range(PAGES // 2))
        check(4, range(PAGES // 2, PAGES))
        in_child(lambda: check(6))

    in_child(look)
    for region in (4, 5, 6):
        check(region)
    # It had this advice at the checkpoint already.
    in_child(lambda: check_zeros(START[7], range(PAGES)))
    check(7)


def racing_moves():
    """The kernel chooses the targets, so threads move onto what others have just left."""

    def move(region):
        at, size = START[region], SIZE
        for page in random.sample(range(PAGES), PAGES):
            # Without room behind it, the area has to move.
            libc.syscall(*map(ctypes.c_long, (9, at + size, PAGE, 0, PRIVATE | 0x100000, -1, 0)))
            at, size = mremap(at, size, size + PAGE, 1), size + PAGE
            check(region, [page], at)
        done.append(region)

    done = []
    threads = [threading.Thread(target=move, args=(region,)) for region in (8, 9, 10)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(done) == 3


def waiting_thread():
    WAKE.set()
    WAITER.join()
    assert CHECKED == [11]


def debugger():
    """The kernel does not wait for a page here. It must refuse it then."""
    with open("/proc/self/mem", "rb", buffering=0) as memory:
        try:
            assert os.pread(memory.fileno(), PAGE, START[12]) == content(12, 0)
        except OSError:
            check(12, [0])
            assert os.pread(memory.fileno(), PAGE, START[12]) == content(12, 0)


def huge_pages():
    check(13)


def start_child():
    """Leaves a child behind that has none of its pages yet."""
    global CHILD, TO_CHILD
    reader, TO_CHILD = os.pipe()
    CHILD = os.fork()
    if CHILD == 0:
        try:
            os.read(reader, 1)
            check(14)
            os._exit(0)
        finally:
            os._exit(1)


def end_child():
    os.write(TO_CHILD, b"!")
    assert os.waitpid(CHILD, 0)[1] == 0


def write():
    check(15)
    ctypes.memset(START[15] + PAGE, 0, PAGE)


def written():
    check(15, [0, *range(2, PAGES)])
    check_zeros(START[15], [1])
    check(3)
    check_zeros(START[1], [1, 2, 5])


def swap():
    """Both regions are in the last checkpoint, and nothing writes to them."""
    spare = mmap(SIZE)
    for source, target in [(START[0], spare), (START[6], START[0]), (spare, START[6])]:
        mremap(source, SIZE, SIZE, MOVE_TO, target)


def swapped():
    check(6, at=START[0])
    check(0, range(9), START[6])


def touch_all():
    with open("/proc/self/maps") as maps:
        areas = [line.split()[0] for line in maps if " rw-p 00000000 00:00 0 " in line]
    for area in areas:
        start, end = (int(address, 16) for address in area.split("-"))
        # MADV_POPULATE_READ. The interpreter may have freed the area meanwhile.
        libc.syscall(*map(ctypes.c_long, (28, start, end - start, 22)))


def noise():
    assert NOISE == random.Random(1).randbytes(len(NOISE))


def grow():
    global BULK
    BULK = random.Random(2).randbytes(48 * SIZE)


def bulk():
    same = random.Random(2)
    for at in range(0, len(BULK), SIZE):
        assert BULK[at : at + SIZE] == same.randbytes(SIZE), at


def rest():
    for region in range(16, REGIONS):
        check(region)


def protect():
    """Only reading stays allowed in a region of `rest`."""
    call(10, START[REGIONS - 1], SIZE, 1)


def open_database():
    global DATABASE
    DATABASE = sqlite3.connect("/dev/shm/db", isolation_level=None)
    DATABASE.execute("create table t (n)")


def use_database():
    DATABASE.execute("insert into t values (1)")


def wait_for_wake():
    WAKE.wait()
    check(11)
    CHECKED.append(11)


# Pages without access keep the regions apart.
SPACE = mmap(REGIONS * 4 * SIZE, access=0)
START = [fill(region, mmap(SIZE, SPACE + region * 4 * SIZE)) for region in range(REGIONS)]
madvise(START[7], SIZE, WIPEONFORK)
# A thread on this stack makes CRIU touch one page of a huge one.
HUGE = (mmap(4 * SIZE) + 2 * SIZE - 1) // (2 * SIZE) * (2 * SIZE)
madvise(HUGE, 2 * SIZE, HUGEPAGE)
START[13] = fill(13, HUGE)
ATTRIBUTES, THREAD = ctypes.create_string_buffer(64), ctypes.c_ulong()
libc.pthread_attr_init(ATTRIBUTES)
libc.pthread_attr_setstack(ATTRIBUTES, ctypes.c_void_p(HUGE + SIZE), ctypes.c_size_t(SIZE))
assert libc.pthread_create(ctypes.byref(THREAD), ATTRIBUTES, libc.pause, None) == 0
# Unlike the regions, this does not compress.
NOISE = random.Random(1).randbytes(4 * SIZE)
WAKE, CHECKED = threading.Event(), []
WAITER = threading.Thread(target=wait_for_wake)
WAITER.start()

os.mkfifo("/tmp/out")
os.mkfifo("/tmp/in")
OUT = os.open("/tmp/out", os.O_RDWR)
for line in os.fdopen(os.open("/tmp/in", os.O_RDWR)):
    try:
        for name in line.split():
            globals()[name]()
        result = "ok"
    except Exception:
        result = repr(traceback.format_exc())
    os.write(OUT, result.encode() + b"\n")
