"""Runs every Rust test that needs neither root nor CRIU. `ops/check` calls it.

Cargo lists the test targets, so a new one runs unless `PRIVILEGED` names it.

Cargo selects targets by name alone, and packages share names. So it starts each test program
through this script, which skips the privileged namesakes.
"""

import json
import os
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RUNNER_ARGUMENT = "--run"

# Patterns of PACKAGE_DIRECTORY:TARGET.
PRIVILEGED = [
    "cluster-tests:*",
    "cluster-tests/chaos-bench:*",
    "cluster-tests/effect-fuzz:*",
    "cluster-tests/hostile-fuzz:*",
    "inspector:*",
    "scheduler/fs:capture_dirty",
    "scheduler/fs:edits",
    "scheduler/fs:images",
    "scheduler/fs:overlay",
    "scheduler/fs:paths",
    "scheduler/fs:roundtrip",
    "scheduler/runtime:*",
    "store/node:disk",
]
PRIVILEGED_UNIT_TESTS = ["write_to_memory_of_another_process_is_reported"]


def label_target(package: Path, name: str) -> str:
    return f"{package.resolve().relative_to(ROOT)}:{name}"


def is_privileged(label: str) -> bool:
    return any(fnmatch(label, pattern) for pattern in PRIVILEGED)


def list_integration_tests() -> list[str]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    return [
        label_target(Path(package["manifest_path"]).parent, target["name"])
        for package in json.loads(metadata)["packages"]
        for target in package["targets"]
        if "test" in target["kind"]
    ]


def run_cargo(options: list[str]) -> None:
    labels = list_integration_tests()
    for pattern in PRIVILEGED:
        if not any(fnmatch(label, pattern) for label in labels):
            sys.exit(f"error: no test target matches {pattern}: remove it from {__file__}")
    names = {label.split(":")[1] for label in labels if not is_privileged(label)}
    skipped = [label for label in labels if is_privileged(label)]
    runner = json.dumps([sys.executable, str(Path(__file__).resolve()), RUNNER_ARGUMENT])
    # Never by package: cargo compiles dependencies again for another choice of packages.
    command = ["cargo", "test", "--workspace", f"--config=target.'cfg(all())'.runner={runner}"]
    command += ["--lib", "--bins", *(f"--test={name}" for name in sorted(names)), *options]
    command += ["--", *(f"--skip={name}" for name in PRIVILEGED_UNIT_TESTS)]
    os.execvpe("cargo", command, {**os.environ, "TIDEPOOL_SKIPPED_TESTS": " ".join(skipped)})


def run_test_program(command: list[str]) -> None:
    name = Path(command[0]).name.rsplit("-", 1)[0]
    label = label_target(Path(os.environ["CARGO_MANIFEST_DIR"]), name)
    if label not in os.environ["TIDEPOOL_SKIPPED_TESTS"].split():
        # Unlike exec, this does not hand Python's ignored signals on to the test.
        sys.exit(subprocess.call(command))


if __name__ == "__main__":
    if sys.argv[1:2] == [RUNNER_ARGUMENT]:
        run_test_program(sys.argv[2:])
    else:
        run_cargo(sys.argv[1:])
