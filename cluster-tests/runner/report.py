"""Runs steps with their output shown, and prints the summary of a run."""

import os
import re
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from shell import build_argv
from table import ROOT

TEST_RESULT = re.compile(r"^ +[A-Z-]+ \[ *([0-9.]+)s\] \([^)]*\) (\S+ \S+)$", re.MULTILINE)
PANIC = re.compile(r"^ *thread '.* panicked at.*(?:\n.*){0,6}", re.MULTILINE)


@dataclass(frozen=True)
class Outcome:
    name: str
    has_passed: bool
    seconds: float
    cpu_seconds: float
    output: str


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def read_cpu_seconds() -> float:
    """Returns how long all CPUs have worked. Sandboxes and the kernel's threads count too."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


class Report:
    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._began = time.monotonic()
        self._outcomes: list[Outcome] = []
        self._omissions: list[str] = []
        self._has_failed = False

    def run_step(self, name: str, command: str, *arguments: str) -> bool:
        say(f"\n=== {name}")
        began, cpu_before = time.monotonic(), read_cpu_seconds()
        log = self._scratch / f"{len(self._outcomes)}.log"
        # No pipe, because a process that a test leaves must not hold up the run.
        with log.open("ab") as writer, log.open("rb") as reader:
            argv = build_argv(command, *arguments)
            step = subprocess.Popen(argv, cwd=ROOT, stdout=writer, stderr=writer)
            try:
                while step.returncode is None:
                    time.sleep(0.1)
                    step.poll()
                    sys.stdout.buffer.write(reader.read())
                    sys.stdout.buffer.flush()
            finally:
                step.terminate()
                step.wait()
        times = time.monotonic() - began, read_cpu_seconds() - cpu_before
        outcome = Outcome(name, step.returncode == 0, *times, log.read_text(errors="replace"))
        self._outcomes.append(outcome)
        self._has_failed |= not outcome.has_passed
        return outcome.has_passed

    def note_omission(self, text: str, *, is_failure: bool = False) -> None:
        """Adds a line about something that did not run to the summary."""
        self._omissions.append(f"{'FAIL' if is_failure else 'skip':5} {text}")
        self._has_failed |= is_failure

    def write_test_times(self, cpu_times: Path, target: Path) -> None:
        """Writes a line for each test: its CPU time, its duration and its name."""
        output = "\n".join(outcome.output for outcome in self._outcomes)
        durations = {name: float(seconds) for seconds, name in TEST_RESULT.findall(output)}
        if not durations or not cpu_times.exists():
            return
        costs: Counter[str] = Counter()
        for line in cpu_times.read_text().splitlines():
            seconds, name = line.split(maxsplit=1)
            costs[name] += round(float(seconds) * 1000)
        names = sorted(durations, key=lambda name: -costs[name])
        lines = [f"{costs[name] / 1000:7.1f} {durations[name]:7.1f} {name}\n" for name in names]
        target.write_text("".join(lines))
        say(f"\n=== the most costly tests, in seconds of CPU and of duration; {target} has all")
        say("".join(lines[:20]).rstrip())

    def finish(self) -> int:
        """Prints the summary, and returns the exit code."""
        # CI keeps only the end of a long output, and daemons' logs push a panic out of that end.
        for outcome in self._outcomes:
            if not outcome.has_passed:
                say(f"\n=== {outcome.name} has failed; its last lines")
                panics = "\n".join(PANIC.findall(outcome.output)).splitlines()[:42]
                say("\n".join(line[:700] for line in outcome.output.splitlines()[-40:] + panics))
        say("\n=== summary")
        for outcome in self._outcomes:
            word = "ok" if outcome.has_passed else "FAIL"
            times = f"{outcome.seconds:5.0f}s {outcome.cpu_seconds:5.0f}s of CPU"
            say(f"{word:5} {outcome.name:28} {times}")
        for line in self._omissions:
            say(line)
        say(f"total {time.monotonic() - self._began:.0f}s")
        say("failed" if self._has_failed else "all that ran has passed")
        return int(self._has_failed)
