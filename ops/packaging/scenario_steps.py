"""Steps that `install_scenario.py` and `try_scenario.py` share."""

import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory


def run_shell(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-ec", script, "bash", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def run(script: str, *arguments: str) -> str:
    """Runs a shell script that must succeed, and returns its output."""
    done = run_shell(script, *arguments)
    if done.returncode != 0:
        sys.exit(f"{script}\nended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def expect(subject: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{subject}: expected {wanted!r}, found {found!r}")
    print(f"ok: {subject}", file=sys.stderr)


def expect_refusal(script: str, cause: str, exit_code: int = 1) -> str:
    """Runs a shell script that must fail and name the cause. Returns its messages."""
    done = run_shell(script)
    if done.returncode != exit_code or cause not in done.stderr:
        sys.exit(f"{script}\nmust say {cause!r}, but ended with {done.returncode}:\n{done.stderr}")
    print(f"ok: refused: {cause}", file=sys.stderr)
    return done.stderr


def run_first_session(subject: str, preparation: str = "") -> None:
    """Runs the README's first session with its clean-up, in an empty directory."""
    section = Path("README.md").read_text().split("## A first session")[1].split("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    with TemporaryDirectory() as directory:
        output = run("\n".join([preparation, 'cd "$1"', *blocks]), directory)
    expect(f"the README's server answers {subject}", "b'hello\\n'" in output, True)
