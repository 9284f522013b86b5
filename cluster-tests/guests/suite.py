"""Boots the guests of a plan, and sums up their reports. `main.py` calls it."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

from machine import Machine, Report, boot
from plan import OLDEST, PROBE_SETS, continues_oldest, plan_boots


class Suite:
    """The boots of one run. Each kernel has a machine, with a root disk of its own."""

    def __init__(self, machines: dict[str, Machine], steps: list[str], logs: Path) -> None:
        self.machines = machines
        self.steps = steps
        self.logs = logs
        self.reports = {suite: Report() for suite in machines}

    async def run(self, fresh_disk: Path, jobs: int) -> None:
        slots = asyncio.Semaphore(jobs)
        heirs = [suite for suite in self.machines if continues_oldest(suite, self.steps)]
        boots = {s: list(enumerate(plan_boots(s, self.steps), 1)) for s in self.machines}
        for suite, machine in self.machines.items():
            if suite not in heirs:
                copy_disk(fresh_disk, machine.root_disk)
        if heirs:
            await self.run_boots(OLDEST, [boots[OLDEST].pop(0)], slots)
            for suite in heirs:
                copy_disk(self.machines[OLDEST].root_disk, self.machines[suite].root_disk)
        # The kernels with the most boots left begin.
        order = sorted(boots, key=lambda suite: -len(boots[suite]))
        await asyncio.gather(*(self.run_boots(suite, boots[suite], slots) for suite in order))

    async def run_boots(
        self, suite: str, boots: list[tuple[int, list[str]]], slots: asyncio.Semaphore
    ) -> None:
        for number, steps in boots:
            async with slots:
                logs = self.logs / f"{suite}-{number}"
                await boot(self.machines[suite], steps, logs, self.reports[suite])

    def list_failures(self) -> list[str]:
        failures = []
        for suite, report in self.reports.items():
            failures += [f"{suite}: {step}" for step in report.failed]
            expected = PROBE_SETS[suite]
            for found in sorted(report.probe_sets - {expected}):
                failures.append(f"{suite}: the probe set is {found} instead of {expected}")
        return failures

    def summarize(self) -> dict[str, object]:
        reports = {report.release or suite: report for suite, report in self.reports.items()}
        failures = self.list_failures()
        return {
            "kernels": list(reports),
            "passed": not failures,
            "probe_sets": {name: ",".join(sorted(r.probe_sets)) for name, r in reports.items()},
            "failures": failures,
            "step_seconds": {name: r.seconds_of_passed for name, r in reports.items()},
        }


def copy_disk(source: Path, target: Path) -> None:
    subprocess.run(["cp", "--reflink=auto", "--sparse=always", source, target], check=True)
