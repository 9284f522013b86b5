"""A host as the package sets it up, but in a temporary directory and without systemd."""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launcher import Daemon, remove_directory
from markdown import ManualError

WAIT_S = 180
SERVICE = re.compile(r"systemctl (\w+) (?:--now )?tidepool-(host|store)\b")


class Machine:
    def __init__(self, binaries: Path, directory: Path, name: str) -> None:
        self.directory = directory
        self.home = directory / "home"
        self.state = directory / "state"
        self.config = directory / "etc/host.toml"
        self.daemon: Daemon | None = None
        self.home.mkdir()
        self.config.parent.mkdir()
        # A user's variables could lead the commands to a real cluster.
        self.variables = {n: v for n, v in os.environ.items() if not n.startswith("TIDEPOOL_")}
        for kept in {"TIDEPOOL_CACHE", "TIDEPOOL_CRIU", "TIDEPOOL_RUNC"} & os.environ.keys():
            self.variables[kept] = os.environ[kept]
        self.variables |= {
            "PATH": f"{binaries}:{os.environ['PATH']}",
            "TIDEPOOL_HOST_NAME": name,
            "TIDEPOOL_SOCKET": str(directory / "host.sock"),
            "TIDEPOOL_STATE_DIR": str(self.state),
        }
        self.shell = self.variables
        """The variables of the reader's shell, which keeps them from one command to the next."""

    def launch(self, *argv: str) -> Daemon:
        self.daemon = Daemon(argv, self.directory / "log", self.variables)
        return self.daemon

    def start_store(self) -> None:
        """Does not wait: the clients of a store retry until it responds."""
        config = str(self.config.with_name("store.toml"))
        self.launch("tidepool-store", "run", "--config", config, "--data", f"{self.state}-store")

    def start(self) -> None:
        self.launch("tidepool-host", "--config", str(self.config)).wait_until_ready(self.responds)

    def stop(self) -> None:
        if self.daemon:
            self.daemon.stop()
            self.daemon = None

    def responds(self) -> bool:
        argv = ["tidepool", "status"]
        return subprocess.run(argv, env=self.variables, capture_output=True).returncode == 0

    def try_command(self, command: str) -> tuple[int, str]:
        """Returns the exit code, and both streams as a terminal would show them."""
        paths = {
            "/etc/tidepool": self.config.parent,
            "/var/lib/tidepool": self.state,
            "/run/tidepool/host.sock": self.directory / "host.sock",
        }
        for packaged, own in paths.items():
            command = command.replace(packaged, str(own))
        saved = self.directory / "variables"
        done = subprocess.run(
            ["bash", "-aeo", "pipefail", "-c", f"trap 'env -0 -u SHLVL >{saved}' EXIT; {command}"],
            cwd=self.home,
            env=self.shell,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_S,
        )
        self.shell = dict(pair.split("=", 1) for pair in saved.read_text().split("\0") if pair)
        output = done.stdout.replace(str(self.home), "/root")
        for packaged, own in paths.items():
            output = output.replace(str(own), packaged)
        return done.returncode, output

    def run(self, command: str) -> str:
        """Runs a command of the manual, and returns its output. Checks its comment."""
        if service := SERVICE.match(command):
            self.stop()
            if service[1] in ("start", "restart", "enable"):
                (self.start if service[2] == "host" else self.start_store)()
            return ""
        code, output = self.try_command(command)
        text = re.search(r"# prints: (.*)", command)
        failure = re.search(r"# exit code (\d+)", command)
        if code != (int(failure[1]) if failure else 0) or (text and text[1] not in output):
            raise ManualError(f"{command}\nended with {code}, and printed:\n{output}")
        return output

    def remove_sandboxes(self) -> None:
        if not self.daemon:
            self.start()
        for sandbox in json.loads(self.run("tidepool sandbox list --json 2>/dev/null")):
            self.run(f"tidepool sandbox rm --forget {sandbox['id']}")


@contextmanager
def start_machine(binaries: Path, config: str = "", name: str = "host-1") -> Iterator[Machine]:
    """Yields a running host, whose sandboxes the caller removes, or an idle machine `store-N`."""
    directory = Path(tempfile.mkdtemp(prefix="tp-manual-", dir="/var/tmp"))
    machine = Machine(binaries, directory, name)
    try:
        machine.config.write_text(config)
        if name.startswith("host-"):
            machine.start()
        yield machine
    finally:
        machine.stop()
        remove_directory(directory)
