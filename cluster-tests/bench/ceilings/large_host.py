"""Measures what limits a large host: a dump among many threads, and the overlap of starts."""

import itertools
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benches.api import Api
from benches.machine import run
from stages import IMAGE, START_SLEEPER, Stage, list_names, run_together

ROUNDS = 3
CROWD = """
import sys, threading
threading.stack_size(1 << 16)
never = threading.Event()
for _ in range(int(sys.argv[1])):
    threading.Thread(target=never.wait, daemon=True).start()
print(flush=True)
sys.stdin.read()
"""
REPLACE_SLEEPER = f"[ ! -e /pid ] || kill $(cat /pid); {START_SLEEPER} echo $! >/pid"
# While the file of marks exists, the real program starts late.
LATE_PROGRAM = """#!/bin/sh
# The file stays open, so a late end does not count for the next measurement.
if [ -e {marks} ]; then {{ echo 1; sleep {delay_s}; echo -1; }} >>{marks}; fi
exec {program} "$@"
"""


@contextmanager
def keep_crowd(threads: int) -> Iterator[None]:
    argv = [sys.executable, "-c", CROWD, str(threads)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as crowd:
        try:
            if not (crowd.stdout and crowd.stdout.readline()):
                raise ChildProcessError(f"cannot start {threads} threads")
            yield
        finally:
            crowd.kill()


def measure_crowd(stage: Stage, threads: int, turns: int) -> dict[str, float]:
    api = stage.add_host("host")
    api.create("box", IMAGE)
    # This is the id that clock_getcpuclockid(3) returns. It leaves out CRIU.
    clock = (~api.pid << 3) | 2

    def measure_ms(count: int) -> float:
        with keep_crowd(count):
            api.exec("box", "sh", "-c", REPLACE_SLEEPER)
            before = time.clock_gettime(clock)
            for _ in range(turns):
                api.exec("box", "sh", "-c", REPLACE_SLEEPER)
            return (time.clock_gettime(clock) - before) * 1000 / turns

    rounds = [(measure_ms(0), measure_ms(threads)) for _ in range(ROUNDS)]
    api.check_processes_saved("box")
    alone_ms, crowded_ms = (statistics.median(column) for column in zip(*rounds, strict=True))
    return {"crowd_dump_ratio": crowded_ms / alone_ms, "dump_turn_cpu_ms": alone_ms}


def add_large_host(stage: Stage, name: str, delay_s: int) -> Api:
    """Adds a host that counts 64 CPUs, and whose runc and CRIU can start late."""
    library = stage.directory / "cpus.so"
    if not library.exists():
        run("clang", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("cpus.c"))
    # These shortcuts start the two programs ahead of time.
    options = ["--without-shortcut=spare-containers,ready-instances,waiting-criu"]
    for program in ("runc", "criu"):
        script = stage.directory / program
        if not script.exists():
            marks, real = stage.directory / "marks", shutil.which(program)
            script.write_text(LATE_PROGRAM.format(marks=marks, delay_s=delay_s, program=real))
            script.chmod(0o755)
        options.append(f"--{program}={script}")
    return stage.add_host(name, *options, env={"LD_PRELOAD": str(library)})


def count_overlap(stage: Stage, work: Callable[[], object]) -> int:
    marks = stage.directory / "marks"
    marks.touch()
    try:
        work()
        return max(itertools.accumulate(map(int, marks.read_text().split())), default=0)
    finally:
        marks.unlink()


def measure_slots(stage: Stage, starts: int, delay_s: int) -> dict[str, float]:
    stage.start_store(1)
    first = add_large_host(stage, "first", delay_s)
    first.create("parent", IMAGE)
    first.exec("parent", "sh", "-c", START_SLEEPER)
    request = {"name": "fork", "count": starts}
    forks = count_overlap(stage, lambda: first.work("sandboxes/parent/forks", request))
    stage.clear()
    boxes = list_names("box", starts)
    run_together(lambda box: first.create(box, IMAGE), boxes, 4)
    second = add_large_host(stage, "second", delay_s)

    def fail_over() -> None:
        os.kill(first.pid, signal.SIGKILL)
        run_together(lambda box: second.exec(box, "true"), boxes)

    try:
        failovers = count_overlap(stage, fail_over)
    finally:
        # The next daemon of the killed host ends its frozen instances.
        stage.add_host("first")
    return {"parallel_forks": forks, "parallel_failovers": failovers}
