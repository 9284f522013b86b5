"""Runs the table's commands, in the repository's root and with the functions of ops/lib.sh."""

import subprocess

from table import ROOT


def build_argv(command: str, *arguments: str) -> list[str]:
    return ["bash", "-euo", "pipefail", "-c", f". ops/lib.sh; {command}", "bash", *arguments]


def read_output(command: str, *arguments: str) -> str:
    return subprocess.check_output(build_argv(command, *arguments), cwd=ROOT, text=True)


def has_succeeded(command: str) -> bool:
    result = subprocess.run(build_argv(command), cwd=ROOT, capture_output=True, check=False)
    return result.returncode == 0
