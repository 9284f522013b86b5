"""The tasks, the latencies of their model, and the moments of their crashes. All are fixed."""

import hashlib
import json
import os
import random
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from benches import OPS
from benches.machine import BenchError

CACHE = Path(os.environ.get("TIDEPOOL_CACHE") or Path.home() / ".cache/tidepool")
LATENCIES_S = (2, 10)
PYTEST = "python3 -m pytest -q -p no:cacheprovider"


@dataclass(frozen=True)
class Task:
    name: str
    workdir: str
    files: Path
    """An archive that `unpack` turns into the task's first state."""
    unpack: str
    commands: list[str]
    tests: Path
    """An archive that `judge` unpacks and runs."""
    judge: str

    def list_latencies(self, scale: float) -> list[float]:
        """Has the model's time for each command, and for its last word."""
        draw = random.Random(self.name)
        return [scale * draw.uniform(*LATENCIES_S) for _ in range(len(self.commands) + 1)]

    def choose_crash(self, copy: int) -> tuple[int, float]:
        """Returns a step, and the share of its latency at which the crash comes.

        The share may exceed 1, so that the crash meets the step's command too.
        """
        draw = random.Random(f"{self.name} {copy}")
        return draw.randrange(len(self.commands)), draw.uniform(0, 1.1)


@dataclass(frozen=True)
class Repair:
    """A fault that is put into a released package, and that the package's own tests find."""

    package: str
    version: str
    sha256: str
    source: str
    tests: str
    function: str
    right: str
    wrong: str


REPAIRS = [
    Repair(
        package="inflection",
        version="0.5.1",
        sha256="1a29730d366e996aaacffb2f1f1cb9593dc38e2ddd30c91250c6dde09ea9b417",
        source="inflection/__init__.py",
        tests="test_inflection.py",
        function="ordinal",
        right="number % 100 in",
        wrong="number % 1000 in",
    ),
    Repair(
        package="toolz",
        version="0.12.1",
        sha256="ecca342664893f177a13dac0e6b41cbd8ac25a358e5f215316d43e2100224f4d",
        source="toolz/itertoolz.py",
        tests="toolz/tests/test_itertoolz.py",
        function="unique",
        right="seen_add(val)",
        wrong="seen_add(item, )",
    ),
]


def fetch_source(repair: Repair) -> Path:
    archive = CACHE / "crab" / f"{repair.package}-{repair.version}.tar.gz"
    if archive.exists():
        return archive
    archive.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=archive.parent) as work:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
        pip += ["--no-deps", "--no-binary", repair.package, "--dest", work]
        subprocess.run([*pip, f"{repair.package}=={repair.version}"], check=True)
        fetched = Path(work, archive.name)
        if hashlib.sha256(fetched.read_bytes()).hexdigest() != repair.sha256:
            raise BenchError(f"{archive.name} from the package index has another digest")
        return fetched.rename(archive)


def build_repair(repair: Repair) -> Task:
    archive = fetch_source(repair)
    extract = "tar -x --no-same-owner --strip-components=1 -f /archive -C /app"
    commands = [
        "ls; git log --oneline",
        f"{PYTEST} {repair.tests} | tail -n 8",
        f"grep -n 'def {repair.function}' {repair.source}",
        f"grep -A 32 'def {repair.function}(' {repair.source}",
        f"sed -i 's/{repair.wrong}/{repair.right}/' {repair.source}",
        "git diff",
        f"{PYTEST} {repair.tests} | tail -n 2",
        "git status --short",
    ]
    commit = "git init -q && git add -A && git -c user.name=a -c user.email=a@b commit -qm first"
    return Task(
        name=f"repair-{repair.package}",
        workdir="/app",
        files=archive,
        unpack=f"{extract}; sed -i 's/{repair.right}/{repair.wrong}/' {repair.source}; {commit}",
        commands=commands,
        tests=archive,
        judge=f"{extract} --wildcards '*/{repair.tests}'; {PYTEST} {repair.tests}",
    )


def read_demo_task(directory: Path) -> Task:
    task = json.loads((directory / "task.json").read_text())
    extract = "tar -x --no-same-owner -f /archive -C /"
    return Task(
        name=task["name"],
        workdir=task["workdir"],
        files=directory / "files.tar",
        unpack=extract,
        # The demo's first turn unpacks the files.
        commands=[turn["cmd"] for turn in task["turns"][1:]],
        tests=directory / task["tests"],
        judge=f"{extract}; {task['test_cmd']}",
    )


def prepare_tasks() -> list[Task]:
    """It may download, so it comes before the benchmark leaves the machine's network."""
    demo = Path(subprocess.check_output([OPS / "tasks/prepare"], text=True).strip())
    return [*map(build_repair, REPAIRS), *map(read_demo_task, sorted(demo.iterdir()))]
