"""A cluster with a separate store of three nodes, whose hosts can die and be replaced."""

import itertools
import os
import signal
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, TypeVar

from benches.api import Api, UnavailableError
from benches.daemons import choose_address, run_daemon, start_host
from benches.machine import BenchError, say
from launcher import wait_until
from sandbox_pids import list_sandbox_pids

T = TypeVar("T")
R = TypeVar("R")
C = TypeVar("C", bound="Cluster")

IMAGE = "base"
# The requests that are under way at a time.
CLIENTS = 16
RETRY_FOR_S = 600
RETRY_PAUSE_S = 0.25


def run_all(work: Callable[[T], R], items: Iterable[T], at_once: int = CLIENTS) -> list[R]:
    pool = ThreadPoolExecutor(at_once)
    try:
        return list(pool.map(work, items))
    finally:
        # After an error, the removal of all sandboxes ends the requests that still wait.
        pool.shutdown(wait=False, cancel_futures=True)


class Cluster:
    def __init__(
        self, binaries: Path, directory: Path, options: list[str], has_network: bool
    ) -> None:
        self.binaries, self.directory = binaries, directory
        self.has_network = has_network
        """Whether a sandbox gets a network, unless its creation says otherwise."""
        self.fetches_whole_images = True
        self.living: dict[str, Api] = {}
        self.store_pids: list[int] = []
        self.store_addresses = [choose_address() for _ in range(3)]
        self.store_options: list[str] = []
        self._options = options
        self._addresses: dict[str, str] = {}
        self._turns = itertools.count()
        self._daemons = ExitStack()

    def start_store(self) -> None:
        secret, key = self.directory / "secret", self.directory / "key"
        for file in (secret, key):
            file.touch(0o600)
            file.write_text(os.urandom(32).hex())
        self.store_pids = [self.start_node(number) for number in range(3)]
        self._options = [*self._options, f"--store-secret={secret}", f"--domain-key={key}"]
        self._options += ["--registries=none", *(f"--store={at}" for at in self.store_addresses)]

    def start_node(self, number: int) -> int:
        """Returns the pid of a store node. The hosts wait for their store."""
        place = self.directory / f"store-{number}"
        place.mkdir(exist_ok=True)
        argv = [f"{self.binaries}/tidepool-store", "run", f"--data={place}/data"]
        argv += [f"--listen={self.store_addresses[number]}", f"--secret={self.directory}/secret"]
        argv += [*(f"--peers={peer}" for peer in self.store_addresses), *self.store_options]
        return self._daemons.enter_context(run_daemon(place / "log", lambda: True, *argv))

    def name_next_host(self) -> str:
        return f"host-{len(self._addresses)}"

    def add_host(self) -> None:
        name = self.name_next_host()
        self._addresses[name] = choose_address()
        self.start_host(name)

    def list_options(self, name: str) -> list[str]:
        return self._options

    def start_host(self, name: str) -> None:
        own = [f"--host-name={name}", f"--listen={self._addresses[name]}"]
        host = start_host(self.binaries, self.directory / name, *own, *self.list_options(name))
        self.living = self.living | {name: self._daemons.enter_context(host)}

    def kill_hosts(self, names: list[str]) -> None:
        """Kills the daemons of these hosts, and all processes of their sandboxes."""
        daemons = [self.living[name].pid for name in names]
        # The directory of a host that is dead already has ids that run elsewhere by now.
        ids = {info["id"] for info in self.list_sandboxes() if info.get("host") in names}
        pids = list_sandbox_pids(ids)
        self.living = {name: api for name, api in self.living.items() if name not in names}
        for pid in daemons + pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def ask(self, request: Callable[[Api], T], first: str = "") -> T:
        """Sends a request to the host `first`, or to the next in turn. Retries as clients do."""
        deadline = time.monotonic() + RETRY_FOR_S
        while True:
            hosts = list(self.living.values())
            try:
                return request(self.living.get(first) or hosts[next(self._turns) % len(hosts)])
            except (UnavailableError, OSError, HTTPException):
                if time.monotonic() > deadline:
                    raise
            first = ""
            time.sleep(RETRY_PAUSE_S)

    def create(self, name: str, first: str = "", **options: object) -> None:
        options.setdefault("network", self.has_network)
        self.ask(lambda api: api.create(name, IMAGE, key=name, **options), first)

    def exec(self, sandbox: str, script: str, first: str = "") -> str:
        key = uuid.uuid4().hex
        turn = self.ask(lambda api: api.exec(sandbox, "bash", "-ec", script, key=key), first)
        return turn.output.strip()

    def show(self, sandbox: str) -> Any:
        return self.ask(lambda api: api.call("GET", f"sandboxes/{sandbox}"))

    def list_sandboxes(self) -> list[Any]:
        return list(self.ask(lambda api: api.call("GET", "sandboxes")))

    def remove(self, sandbox: str) -> None:
        # A retry finds no sandbox. `close` looks for sandboxes that are left.
        with suppress(BenchError):
            self.ask(lambda api: api.forget(sandbox))

    def close(self) -> None:
        """Removes all sandboxes. Dead hosts return to clean up their mounts and cgroups."""
        with self._daemons:
            if not self.living:
                return
            self._remove_sandboxes()
            run_all(self.start_host, self._addresses.keys() - self.living.keys(), 4)
            # After an error, creations may still be under way.
            self.wait_until_empty()

    def wait_until_empty(self) -> None:
        wait_until("no instance is left", self._remove_sandboxes)

    def _remove_sandboxes(self) -> bool:
        """Returns whether the instances of all hosts are gone."""
        run_all(self.remove, [info["id"] for info in self.list_sandboxes()])
        return not self.list_instance_directories()

    def list_instance_directories(self) -> list[Path]:
        return list(self.directory.glob("*/state/run/sandboxes/*"))


@contextmanager
def run_cluster(cluster: C, root: Path, hosts: int) -> Iterator[C]:
    """Runs a cluster in which each host has used the image once."""
    try:
        cluster.start_store()
        for _ in range(hosts):
            cluster.add_host()
        cluster.ask(lambda api: api.import_image(IMAGE, root))
        run_all(lambda name: cluster.create(f"first-on-{name}", name, host=name), cluster.living, 4)
        run_all(lambda name: cluster.remove(f"first-on-{name}"), cluster.living)
        if cluster.fetches_whole_images:
            # Otherwise the fetch of the image would count as the cost of the first starts.
            images = cluster.directory.glob("*/state/images/*/image.erofs")
            marks = [image.with_name("complete") for image in images]
            wait_until("the image is fetched", lambda: all(mark.exists() for mark in marks))
        say(f"{hosts} hosts are ready")
        yield cluster
    except BenchError as error:
        # A failure of the cleanup would hide this cause.
        say(f"cleaning up after an error: {error}")
        raise
    finally:
        cluster.close()
