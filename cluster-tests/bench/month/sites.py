"""A cluster of the benchmark: a store of one node, and hosts with Linux 6.1's shortcuts."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from benches.api import Api
from benches.daemons import choose_address, run_daemon, start_host
from benches.machine import BenchError, run
from launcher import wait_until

IMAGE = "base"
E2B_KEY = "e2b_" + "0123456789" * 4
HOST_OPTIONS = (
    "--without-shortcut=write-tracking,shared-contents",
    "--image-fetch=used",
    "--registries=none",
    f"--e2b-key={E2B_KEY}",
)
# The record of a sandbox that a client of the E2B API has paused.
PAUSED = {"e2b_phase": "paused", "template": IMAGE, "metadata": {}, "env": {}}
PAUSED_FLAGS = dict.fromkeys(("has_internet", "auto_pause", "auto_resume"), False)


class Site:
    def __init__(self, binaries: Path, directory: Path, daemons: ExitStack) -> None:
        self.binaries, self.directory, self._daemons = binaries, directory, daemons
        self.hosts: dict[str, Api] = {}
        self.store_pid = 0
        self.heap_library: Path | None = None
        """If set, each new daemon reports its heap in the file NAME.heap."""
        self._address = choose_address()
        self._gateways: dict[str, str] = {}
        self._key = directory / "domain.key"
        directory.mkdir()
        self._key.touch(0o600)
        self._key.write_bytes(os.urandom(32))

    @contextmanager
    def _preload(self, name: str) -> Iterator[None]:
        added: dict[str, object] = {
            "LD_PRELOAD": self.heap_library,
            "HEAP_FILE": self.directory / f"{name}.heap",
        }
        added |= {"RUST_LOG": "info,caches=trace", "NO_COLOR": "1"}
        if self.heap_library:
            os.environ.update({variable: str(value) for variable, value in added.items()})
        try:
            yield
        finally:
            for variable in added:
                os.environ.pop(variable, None)

    def start_store(self) -> None:
        binary, data = self.binaries / "tidepool-store", self.directory / "store"
        run(binary, "init", "--data", data)
        run(binary, "issue-client", "--data", data, "--out", self.directory / "identity")
        # A collection would refuse the copies of old records, which all rest on one round.
        argv = [str(binary), "run", f"--data={data}", f"--listen={self._address}"]
        argv.append("--collect-every=1h")
        with self._preload("store"):
            daemon = run_daemon(self.directory / "store.log", lambda: True, *argv)
            self.store_pid = self._daemons.enter_context(daemon)

    @contextmanager
    def run_host(self, name: str, *options: str) -> Iterator[Api]:
        """Runs a host with a gateway."""
        state = self.directory / name / "state"
        state.mkdir(parents=True, exist_ok=True)
        shutil.copy(self._key, state)
        self._gateways[name] = choose_address()
        own = [f"--host-name={name}", f"--listen={choose_address()}"]
        own += [f"--e2b={self._gateways[name]}", f"--store={self._address}"]
        own += [f"--store-identity={self.directory}/identity", *HOST_OPTIONS, *options]
        with ExitStack() as stack:
            with self._preload(name):
                api = stack.enter_context(start_host(self.binaries, state.parent, *own))
            self.hosts[name] = api
            stack.callback(self.hosts.pop, name)
            try:
                yield api
            finally:
                remove_instances(api, state)

    def add_host(self, name: str, *options: str) -> Api:
        return self._daemons.enter_context(self.run_host(name, *options))

    def list_pids(self) -> list[int]:
        return [self.store_pid, *(api.pid for api in self.hosts.values())]

    def ask_gateway(self, host: str, method: str, path: str, body: object = None) -> Any:
        with closing(HTTPConnection(self._gateways[host])) as connection:
            headers = {"X-API-Key": E2B_KEY, "Content-Type": "application/json"}
            connection.request(method, path, json.dumps(body or {}), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise BenchError(f"{method} {path}: {response.status} {text}")
        return json.loads(text or "null")

    def make_old(self, root: Path, images: int, sandboxes: int) -> None:
        """Imports the image `base`, and fills the store with copies while no host runs."""
        with self.run_host("front") as api:
            api.import_image(IMAGE, root)
            api.create("parent", IMAGE)
            record = {**PAUSED, **PAUSED_FLAGS, "started_ms": 0, "end_ms": 0}
            fork = {"name": "original", "stopped": True, "annotation": json.dumps(record)}
            api.work("sandboxes/parent/fork", fork)
            api.forget("parent")
        argv = [f"--store={self._address}", f"--identity={self.directory}/identity"]
        argv += [f"--key={self._key}", f"--image={IMAGE}", f"--images={images}"]
        argv += ["--sandbox=original", f"--sandboxes={sandboxes}"]
        run(self.binaries / "tidepool-month-bench", *argv)


def remove_instances(api: Api, state: Path) -> None:
    """Removes the sandboxes that run on a host, without a list of the old ones."""

    def remove_all() -> bool:
        left = list(state.glob("run/sandboxes/*"))
        for instance in left:
            try:
                api.forget(instance.name[:32])
            except BenchError as error:
                if " 404 " not in str(error):
                    raise
        return not left

    wait_until("no instance is left", remove_all)


def run_episode(api: Api, name: str, image: str = IMAGE, script: str = "", host: str = "") -> None:
    """Creates a sandbox, runs a command that changes a file, and removes the sandbox."""
    placed = {"host": host} if host else {}
    api.create(name, image, key=name, ttl_s=600, on_expiry="remove", **placed)
    try:
        api.exec(name, "sh", "-ec", script or "echo done >/result", key="step")
    finally:
        api.forget(name)
