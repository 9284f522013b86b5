# Changes its memory in every way, once for each line in /tmp/steps. Its pages start with a tag.
import ctypes
import hashlib
import os
import random
import threading

from prelude import fork, libc, stay

PAGE, TAG = 4096, b"tagged page "
PRIVATE, FIXED, ANONYMOUS, NORESERVE = 2, 0x10, 0x20, 0x4000
MAY_MOVE, MOVE_TO = 1, 2
DONTNEED = 4
rng = random.Random(7)
for function in (libc.mmap, libc.mremap):
    function.restype = ctypes.c_long


def call(function, *arguments):
    result = function(*map(ctypes.c_long, arguments))
    assert result != -1, os.strerror(ctypes.get_errno())
    return result


def write(address, pages):
    for page in pages:
        content = TAG + rng.randbytes(8)
        ctypes.memmove(address + page * PAGE, content, len(content))


def create(pages, flags=PRIVATE | ANONYMOUS, fd=-1, at=0):
    address = call(libc.mmap, at, pages * PAGE, 3, flags, fd, 0)
    write(address, range(pages))
    return address


# Slots of 16 pages side by side, so that moved areas meet tracked ones.
SLOTS, SLOT = 32, 16
slots = create(SLOTS * SLOT)
heap = create(4096)
with open("/tmp/mapped", "w+b") as file:
    file.write((TAG + b"of the file").ljust(PAGE) * 64)
    file.flush()
    mapped = create(64, PRIVATE, file.fileno())
with open("/tmp/shrinking", "w+b") as file:
    file.truncate(32 * PAGE)
    create(32, PRIVATE, file.fileno())
hidden = create(8)
# A dump without write tracking skips so large an area while it has no page.
reserved = call(libc.mmap, 0, 16 << 30, 3, PRIVATE | ANONYMOUS | NORESERVE, -1, 0) + (9 << 30)


def change_slot():
    one, other = (slots + n * SLOT * PAGE for n in rng.sample(range(SLOTS), 2))
    kind = rng.randrange(6)
    if kind == 0:
        create(SLOT, PRIVATE | ANONYMOUS | FIXED, at=one)
    elif kind == 1:
        call(libc.mremap, one, SLOT * PAGE, SLOT * PAGE, MAY_MOVE | MOVE_TO, other)
        call(libc.mmap, one, SLOT * PAGE, 3, PRIVATE | ANONYMOUS | FIXED, -1, 0)
        write(other, [rng.randrange(SLOT)])
    elif kind == 2:
        call(libc.madvise, one + PAGE, 3 * PAGE, DONTNEED)
        ctypes.string_at(one + PAGE, 1)
    elif kind == 3:
        # The kernel writes.
        os.write(pipe[1], TAG + rng.randbytes(8))
        call(libc.read, pipe[0], one, 100)
    else:
        write(one, rng.sample(range(SLOT), 2))


def step(number):
    for _ in range(20):
        change_slot()
    # One step has more separate ranges than one scan returns.
    write(heap, range(0, 4096, 3) if number == 2 else rng.sample(range(4096), 20))
    call(libc.madvise, mapped + rng.randrange(60) * PAGE, 2 * PAGE, DONTNEED)
    write(mapped, [rng.randrange(64)])
    call(libc.mprotect, hidden, 8 * PAGE, 3)
    write(hidden, [number % 8])
    call(libc.mprotect, hidden, 8 * PAGE, 0)
    if number == 3:
        fork(stay)
    if number == 7:
        os.truncate("/tmp/shrinking", 0)
    if number == 8:
        write(reserved, [0])
    if number == 5:
        os.write(children[1], b"x")


def replace_program():
    os.read(children[0], 1)
    keep = f"x = {TAG.ljust(16)!r} * 200_000; import signal; signal.pause()"
    os.execv("/usr/bin/python3", ["python3", "-c", keep])


def digest():
    call(libc.mprotect, hidden, 8 * PAGE, 3)
    areas = ((slots, SLOTS * SLOT), (heap, 4096), (mapped, 64), (hidden, 8), (reserved, 1))
    return hashlib.sha256(b"".join(ctypes.string_at(a, n * PAGE) for a, n in areas)).hexdigest()


pipe, children = os.pipe(), os.pipe()
fork(replace_program)
os.mkfifo("/tmp/steps")
os.mkfifo("/tmp/answers")
open("/tmp/ready", "w").close()
while True:
    with open("/tmp/steps") as steps:
        line = steps.read().strip()
    answer = "done"
    if line == "digest":
        answer = digest()
    else:
        worker = threading.Thread(target=step, args=(int(line),))
        worker.start()
        worker.join()
    with open("/tmp/answers", "w") as answers:
        answers.write(answer)
