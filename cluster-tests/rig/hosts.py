"""Daemons that reach the servers of `outside.py`, driven by the command line."""

import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import launcher
from launcher import CliError, wait_until
from outside import Outside
from sandbox_pids import list_sandbox_pids

OPS = Path(__file__).resolve().parents[2] / "ops"
PORTS = itertools.count(7440)
E2B_KEY = "e2b_0123456789abcdef0123456789abcdef01234567"


def build_root(name: str) -> str:
    """It may download, so it comes before `Outside`."""
    return subprocess.check_output([OPS / "rootfs", name], text=True).strip()


class Host:
    def __init__(
        self, binaries: Path, directory: Path, options: list[str], *, may_pull: bool = False
    ) -> None:
        self.binaries, self.directory, self.name = binaries, directory, directory.name
        self.socket, self.state = directory / "host.sock", directory / "state"
        self.e2b_address = f"127.0.0.1:{next(PORTS)}"
        self._options = [*options, f"--e2b={self.e2b_address}", f"--e2b-key={E2B_KEY}"]
        self._may_pull = may_pull
        self._killing = threading.Lock()
        directory.mkdir()
        self.spawn()

    def spawn(self) -> None:
        argv = [f"{self.binaries}/tidepool-host", f"--state-dir={self.state}", *self._options]
        argv += [f"--socket={self.socket}", f"--host-name={self.name}"]
        env = os.environ | {"TIDEPOOL_REGISTRIES": "none", "TIDEPOOL_MASK_CPU_WAIT": "100"}
        env["TIDEPOOL_MASK_LOST_TIME"] = "0s"
        if self._may_pull:
            del env["TIDEPOOL_REGISTRIES"]
        self.daemon = launcher.Daemon(argv, self.directory / "log", env)

    def wait_until_ready(self) -> None:
        self.daemon.wait_until_ready(lambda: self.cli("status")["store"]["ready"])

    def revive(self) -> None:
        with self._killing:
            if self.daemon.poll() is not None:
                self.spawn()
        self.wait_until_ready()

    def cli(self, words: str, *more: str, stdin: str = "") -> Any:
        argv = [f"{self.binaries}/tidepool", f"--socket={self.socket}", "--json", *words.split()]
        done = subprocess.run([*argv, *more], input=stdin, capture_output=True, text=True)
        result = json.loads(done.stdout or '{"error": null}')
        if "error" in result and done.returncode != 0:
            raise CliError(done.stdout + done.stderr)
        return result

    def exec(self, sandbox: str, script: str) -> Any:
        """`sandbox` may have options. The result has both streams as `text`."""
        result = self.cli(f"exec {sandbox} -- sh -ec", script)
        text = b"".join(b64decode(result[f"{name}_base64"]) for name in ("stdout", "stderr"))
        return result | {"text": text.decode(errors="replace").strip()}

    def kill_daemon(self) -> None:
        self.daemon.crash()

    def list_pids(self) -> list[int]:
        """Lists the processes of this host's sandboxes."""
        return list_sandbox_pids([path.name for path in (self.state / "sandboxes").iterdir()])

    def kill_machine(self) -> None:
        with self._killing:
            self.kill_daemon()
            for pid in self.list_pids():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def remove_sandboxes(self) -> None:
        def remove_all() -> bool:
            ids = [sandbox["id"] for sandbox in self.cli("sandbox list")]
            return not ids or bool(self.cli("sandbox rm --forget", *ids))

        wait_until("all sandboxes are removed", remove_all)


@contextmanager
def run_hosts(binaries: Path, outside: Outside, count: int, root: str) -> Iterator[list[Host]]:
    """Runs one host, or a cluster, with the image `root`."""
    directory = Path(tempfile.mkdtemp(prefix="tp-egress-", dir="/var/tmp"))
    hosts: list[Host] = []
    try:
        for number in range(count):
            options = [f"--outbound-ca={outside.root_certificate}"]
            options += [f"--listen=127.0.0.1:{next(PORTS)}"] if count > 1 else []
            options += [f"--join={hosts[0].cli('host invite')['token']}"] if hosts else []
            hosts.append(Host(binaries, directory / f"host-{number}", options))
            hosts[-1].wait_until_ready()
        hosts[0].cli("image import root", root)
        wait_until_whole(hosts)
        yield hosts
    finally:
        end_hosts(hosts, directory)


def wait_until_whole(hosts: list[Host]) -> None:
    def is_whole() -> bool:
        are_active = all(host["state"] == "active" for host in hosts[0].cli("host list"))
        return are_active and hosts[0].cli("status")["store"].get("copies") == len(hosts)

    if len(hosts) > 1:
        wait_until("each host is active and has all data", is_whole)


def stop_daemons(hosts: list[Host]) -> None:
    for host in hosts:
        host.daemon.terminate()
    for host in hosts:
        host.daemon.wait()


def end_hosts(hosts: list[Host], directory: Path) -> None:
    try:
        for host in hosts:
            host.revive()
        for host in hosts:
            host.remove_sandboxes()
        running = "*/state/run/sandboxes/*"
        wait_until("no instance is left", lambda: not any(directory.glob(running)))
        stop_daemons(hosts)
        # A trial of microVMs may have started another guest meanwhile. The next daemon removes it.
        if any(directory.glob(running)):
            for host in hosts:
                host.spawn()
            for host in hosts:
                host.wait_until_ready()
            wait_until("no guest of a trial is left", lambda: not any(directory.glob(running)))
    finally:
        stop_daemons(hosts)
        for host in hosts:
            lines = (host.directory / "log").read_text().splitlines(keepends=True)
            sys.stderr.writelines(
                [line for line in lines if "ERROR" in line or "panic" in line][-9:]
            )
    launcher.remove_directory(directory)
