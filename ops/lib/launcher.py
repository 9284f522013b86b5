"""Starts and ends daemons for the demo, the manual, the benchmarks and the tests in Python.

It uses only the standard library, because the demo runs on a fresh machine. Each error that it
raises is an `OSError`.
"""

import ctypes
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

CLONE_NEWNET = 0x40000000
WAIT_LIMIT_S = 300


class CliError(Exception):
    """A command has failed. In `wait_until`, that counts as "not yet"."""


class Daemon(subprocess.Popen[bytes]):
    """A running program that appends both of its output streams to `log`."""

    def __init__(
        self, argv: Sequence[str | Path], log: Path, env: Mapping[str, str] | None = None
    ) -> None:
        self.log = log
        with log.open("ab") as file:
            # In its own session the daemon outlives a Ctrl-C, and can still remove its sandboxes.
            super().__init__(
                argv,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

    def wait_until_ready(self, is_ready: Callable[[], object]) -> None:
        try:
            wait_until("the daemon is ready", lambda: self.poll() is not None or is_ready())
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{read_log_end(self.log)}") from None
        if self.returncode is not None:
            cause = f"the daemon ended with {self.returncode}"
            raise ChildProcessError(f"{cause}\n{read_log_end(self.log)}")

    def crash(self) -> None:
        self.kill()
        self.wait()

    def stop(self, limit_s: float | None = None) -> None:
        """Sends SIGTERM, and SIGKILL after the limit. Sandboxes may keep running."""
        self.terminate()
        try:
            self.wait(limit_s)
        except subprocess.TimeoutExpired:
            self.crash()


def read_log_end(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines() if log.exists() else []
    return "\n".join([f"--- the end of {log}", *lines[-15:]])


def wait_until(
    event: str, has_happened: Callable[[], object], limit_s: float = WAIT_LIMIT_S
) -> None:
    began = time.monotonic()
    while True:
        cause = ""
        try:
            if has_happened():
                return
        except CliError as error:
            cause = f": {error}"
        waited_s = time.monotonic() - began
        if waited_s > limit_s:
            raise TimeoutError(f"waited {limit_s} s in vain until {event}{cause}")
        # A long wait asks seldom, and leaves the CPUs to the daemons.
        time.sleep(min(0.02 + waited_s / 10, 0.2))


def isolate_network() -> None:
    """Gives the calling thread and its children a network that has only loopback."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"cannot make a network namespace; run as root: {os.strerror(code)}")
    if subprocess.call(["ip", "link", "set", "lo", "up"]) != 0:
        raise ChildProcessError("cannot set the loopback interface up")


def unmount_below(directory: Path) -> None:
    # A mount that another mount hides can go only in a later pass.
    for _ in range(5):
        table = Path("/proc/self/mountinfo").read_bytes().splitlines()
        points = [Path(os.fsdecode(line.split()[4])) for line in reversed(table)]
        if not (own := [point for point in points if point.is_relative_to(directory)]):
            return
        for point in own:
            subprocess.run(["umount", "--lazy", point], stderr=subprocess.DEVNULL)


def remove_directory(directory: Path) -> None:
    """Removes a directory with the mounts in it."""
    unmount_below(directory)
    shutil.rmtree(directory)
