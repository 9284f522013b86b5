"""Clocks, commands and counters of the machine."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# The kinds of memory that the kernel cannot drop as it drops a file's cache.
HELD_MEMORY = ("AnonPages", "Shmem", "PageTables", "KernelStack", "SUnreclaim")
HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage/enabled")


class BenchError(Exception):
    """A measurement has no result."""


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def now_ms() -> float:
    return time.perf_counter() * 1000


def run(*argv: str | Path) -> str:
    """Runs a command that has to succeed. Returns its output."""
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        command = " ".join(map(str, argv))
        raise BenchError(f"`{command}` ended with {done.returncode}: {done.stderr or done.stdout}")
    return done.stdout


def time_command(*argv: str | Path) -> float:
    began = now_ms()
    run(*argv)
    return now_ms() - began


def flush_disk(path: Path) -> None:
    """Writes the cache out, so that the next measurement does not pay for earlier writes."""
    run("sync", "--file-system", path)


def read_huge_pages() -> str:
    """Returns the machine's setting for transparent huge pages."""
    if not HUGE_PAGES.exists():
        return "never"
    return HUGE_PAGES.read_text().partition("[")[2].partition("]")[0]


@contextmanager
def set_huge_pages(wanted: str | None) -> Iterator[None]:
    """Changes that setting for a while. Advice would not do: CRIU gives it after its copy."""
    before = read_huge_pages()
    if wanted is None or wanted == before:
        yield
        return
    HUGE_PAGES.write_text(wanted)
    try:
        yield
    finally:
        HUGE_PAGES.write_text(before)


def sum_counters(path: Path, names: tuple[str, ...]) -> int:
    """Adds up lines such as `Shmem: 12 kB`, in bytes."""
    lines = (line.split() for line in path.read_text().splitlines())
    return sum(int(words[1]) * 1024 for words in lines if words[0].rstrip(":") in names)


def read_held_memory() -> int:
    return sum_counters(Path("/proc/meminfo"), HELD_MEMORY)


def read_sandbox_memory(ids: list[str], counter: str) -> int:
    """Adds up a counter of smaps_rollup over the processes of these sandboxes."""
    total = 0
    for process in Path("/proc").glob("[0-9]*"):
        try:
            cgroups = (process / "cgroup").read_text()
            if any(f"/{sandbox}" in cgroups for sandbox in ids):
                total += sum_counters(process / "smaps_rollup", (counter,))
        except (FileNotFoundError, ProcessLookupError):
            continue
    return total
