"""Forks workers that all read one large value at the same time, for `lazy_memory.rs`."""

import multiprocessing
import sys
from pathlib import Path

WORKERS = 12
VALUE = b"v" * (32 << 20)
FORKS = multiprocessing.get_context("fork")


def read_value(barrier):
    count = VALUE.count(b"v")
    # All workers have the value at once. The test's limit ends a wait for a killed worker.
    barrier.wait()
    assert count == len(VALUE)


def run_children(count, target, *arguments):
    children = [FORKS.Process(target=target, args=arguments) for _ in range(count)]
    for child in children:
        child.start()
    for child in children:
        child.join()
    return all(child.exitcode == 0 for child in children)


def direct():
    return run_children(WORKERS, read_value, FORKS.Barrier(WORKERS))


def nested():
    return run_children(1, lambda: sys.exit(not direct()))


while True:
    way = globals()[Path("/tmp/in").read_text().strip()]
    Path("/tmp/out").write_text("ok\n" if way() else "a worker read wrong bytes or was killed\n")
