"""Hosts and store nodes that last for one part of a benchmark."""

import itertools
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benches.api import Api
from benches.machine import BenchError, run, say
from launcher import Daemon, read_log_end, remove_directory, wait_until

# The benchmark has a network of its own, so every port is free.
PORTS = itertools.count(7440)


def choose_address() -> str:
    return f"127.0.0.1:{next(PORTS)}"


@contextmanager
def run_daemon(log: Path, is_ready: Callable[[], bool], *argv: str | Path) -> Iterator[int]:
    """Yields the daemon's pid."""
    daemon = Daemon(argv, log)
    with ExitStack() as stack:
        stack.callback(daemon.stop, 60)
        daemon.wait_until_ready(is_ready)
        try:
            yield daemon.pid
        except Exception:
            say(read_log_end(log))
            raise


@contextmanager
def run_host(binaries: Path, directory: Path, *options: str | Path) -> Iterator[Api]:
    """Runs a host with its state in `directory`. At the end, removes all sandboxes."""
    with start_host(binaries, directory, *options) as api:
        try:
            yield api
        finally:
            remove_sandboxes(api)


@contextmanager
def start_host(binaries: Path, directory: Path, *options: str | Path) -> Iterator[Api]:
    directory.mkdir(exist_ok=True)
    api = Api(directory / "host.sock")

    def is_ready() -> bool:
        try:
            return bool(api.call("GET", "status")["store"]["ready"])
        except (OSError, BenchError):
            return False

    with ExitStack() as stack:
        dumps = Path(tempfile.mkdtemp(prefix="tp-bench-", dir="/dev/shm"))
        stack.callback(remove_directory, dumps)
        places = ["--state-dir", directory / "state", "--socket", api.socket_path]
        argv = [binaries / "tidepool-host", *places, "--dump-dir", dumps, *options]
        api.pid = stack.enter_context(run_daemon(directory / "log", is_ready, *map(str, argv)))
        yield api


def remove_sandboxes(api: Api) -> None:
    for sandbox in api.call("GET", "sandboxes"):
        try:
            api.forget(sandbox["id"])
        except BenchError as error:
            say(f"warning: {sandbox['name']} may be left behind: {error}")


@contextmanager
def run_cluster(binaries: Path, directory: Path) -> Iterator[Api]:
    """Runs three hosts, each with a replica of every shard. Yields the first."""
    with ExitStack() as stack:

        def add_host(name: str, *join: str) -> Api:
            options = ["--listen", choose_address(), "--host-name", name, *join]
            return stack.enter_context(start_host(binaries, directory / name, *options))

        first = add_host("host-1")
        token = first.call("POST", "hosts", {"minutes": 10, "uses": 2})["token"]
        add_host("host-2", "--join", token)
        add_host("host-3", "--join", token)
        stack.callback(remove_sandboxes, first)
        wait_until("three nodes have every shard", lambda: count_copies(first) >= 3)
        yield first


def count_copies(api: Api) -> int:
    return int(api.call("GET", "status")["store"].get("copies", 0))


class SeparateStore:
    """A store of one node, for hosts that have none."""

    def __init__(self, binaries: Path, directory: Path) -> None:
        self.binaries, self.directory = binaries, directory
        self.address = choose_address()
        self.first_host: Path | None = None

    @contextmanager
    def run(self) -> Iterator[None]:
        binary, data = self.binaries / "tidepool-store", self.directory / "store"
        run(binary, "init", "--data", data)
        run(binary, "issue-client", "--data", data, "--out", self.directory / "identity")
        argv = [str(binary), "run", "--data", str(data), "--listen", self.address]
        # Its hosts wait for it.
        with run_daemon(self.directory / "store.log", lambda: True, *argv):
            yield

    @contextmanager
    def run_host(self, name: str, keeps_sandboxes: bool = False) -> Iterator[Api]:
        """Runs a new host, which has nothing but the domain key."""
        state = self.directory / name / "state"
        state.mkdir(parents=True)
        if self.first_host:
            shutil.copy(self.first_host / "domain.key", state)
        self.first_host = self.first_host or state
        options = ["--store", self.address, "--store-identity", str(self.directory / "identity")]
        start = start_host if keeps_sandboxes else run_host
        with start(self.binaries, state.parent, *options) as api:
            yield api
