"""Anonymous memory that is written, moved, dropped and inherited, also by several threads.

Each turn reads only a little of it, so that most pages stay untouched after a restore.
"""

import ctypes
import mmap
import os
import random
import zlib
from concurrent.futures import ThreadPoolExecutor

from area import Area, ask_child

PAGE = mmap.PAGESIZE
MAX_REGIONS = 4
WIPE_ON_FORK, KEEP_ON_FORK = 18, 19


def hash_pages(region: mmap.mmap, pages: slice) -> int:
    with memoryview(region) as view:
        return zlib.crc32(view[pages])


def move_and_write(region: mmap.mmap, seed: int) -> None:
    """Releases the interpreter's lock often, so that the calls of several threads mix."""
    rng = random.Random(seed)
    for _ in range(4):
        region.resize(rng.randrange(256, 700) * PAGE)
        start = ctypes.addressof(ctypes.c_char.from_buffer(region))
        ctypes.memset(start + rng.randrange(250) * PAGE, rng.randrange(256), 3 * PAGE)
        dropped = ctypes.c_void_p(start + rng.randrange(250) * PAGE)
        ctypes.CDLL(None).madvise(dropped, 2 * PAGE, mmap.MADV_DONTNEED)


class Memory(Area):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self.regions: list[mmap.mmap] = []
        self.threads = ThreadPoolExecutor(MAX_REGIONS)
        self.op_map()

    def choose_pages(self) -> tuple[mmap.mmap, slice]:
        region, count = self.choose(self.regions), self.rng.randint(1, 16)
        first = self.rng.randrange(len(region) // PAGE - count)
        return region, slice(first * PAGE, (first + count) * PAGE)

    def op_map(self) -> int:
        last_hash = 0
        if len(self.regions) == MAX_REGIONS:
            with self.regions.pop(0) as oldest:
                last_hash = hash_pages(oldest, slice(None))
        region = mmap.mmap(-1, self.rng.randrange(256, 700) * PAGE, mmap.MAP_PRIVATE)
        # Each page differs from all others, and still compresses.
        for start in range(0, len(region), PAGE):
            region[start : start + 16] = self.rng.randbytes(16)
        self.regions.append(region)
        return last_hash

    def op_write(self) -> None:
        region, pages = self.choose_pages()
        for start in range(pages.start + self.rng.randrange(PAGE - 8), pages.stop, PAGE):
            region[start : start + 8] = self.rng.randbytes(8)

    def op_drop(self) -> None:
        region, pages = self.choose_pages()
        region.madvise(mmap.MADV_DONTNEED, pages.start, pages.stop - pages.start)

    def op_move(self) -> None:
        self.choose(self.regions).resize(self.rng.randrange(256, 700) * PAGE)

    def op_move_in_threads(self) -> None:
        seeds = [self.rng.randrange(1 << 30) for _ in self.regions]
        list(self.threads.map(move_and_write, self.regions, seeds))

    def op_set_inheritance(self) -> None:
        self.choose(self.regions).madvise(self.choose([WIPE_ON_FORK, KEEP_ON_FORK, KEEP_ON_FORK]))

    def op_read_in_child(self) -> str:
        region = self.choose(self.regions)
        return ask_child(lambda: hash_pages(region, slice(None)))

    def op_copy_through_kernel(self) -> int:
        (source, read), (target, written) = self.choose_pages(), self.choose_pages()
        with open(os.memfd_create("copy"), "r+b", buffering=0) as file:
            with memoryview(source) as view:
                file.write(view[read])
            with memoryview(target) as view:
                return os.preadv(file.fileno(), [view[written]], 0)

    def observe(self) -> dict[str, object]:
        return {f"sample {index}": hash_pages(*self.choose_pages()) for index in range(3)}
