"""The daemons of one measurement, and commands that several parts share."""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeVar
from unittest.mock import patch

from benches.api import Api
from benches.daemons import choose_address, count_copies, remove_sandboxes, run_daemon, start_host
from launcher import remove_directory, wait_until

Item = TypeVar("Item")
IMAGE = "base"
START_SLEEPER = "sleep 9999 >/dev/null 2>&1 &"


class Stage:
    """Hosts of one release. Without `start_store`, a host has its own store."""

    def __init__(self, binaries: Path, root: Path, directory: Path, daemons: ExitStack) -> None:
        self.binaries, self.root, self.directory = binaries, root, directory
        self._daemons = daemons
        self._store_options: list[str] = []
        self._hosts: list[Api] = []

    def start_store(self, nodes: int, sync_ms: int = 0) -> None:
        """Each sync of a node takes `sync_ms` longer."""
        secret, key = self.directory / "secret", self.directory / "key"
        for file in (secret, key):
            file.touch(0o600)
            file.write_text(os.urandom(32).hex())
        addresses = [choose_address() for _ in range(nodes)]
        delay = ["-e", "trace=fdatasync", "-e", f"inject=fdatasync:delay_exit={sync_ms * 1000}"]
        tracer = ["strace", "-D", "-f", "--seccomp-bpf", "-o", os.devnull, *delay]
        for number, address in enumerate(addresses):
            data = self.directory / f"node-{number}"
            argv = [f"{self.binaries}/tidepool-store", "run", f"--data={data}"]
            argv += [f"--listen={address}", f"--secret={secret}"]
            argv += [f"--peers={peer}" for peer in addresses]
            traced = [*tracer, *argv] if sync_ms else argv
            self._daemons.enter_context(run_daemon(data.with_suffix(".log"), lambda: True, *traced))
        self._store_options = [f"--store={address}" for address in addresses]
        self._store_options += [f"--store-secret={secret}", f"--domain-key={key}"]

    def add_host(self, name: str, *options: str, env: dict[str, str] | None = None) -> Api:
        own = [f"--host-name={name}", "--registries=none", *self._store_options, *options]
        own += [f"--listen={choose_address()}"] if self._store_options else []
        with patch.dict(os.environ, env or {}):
            api = self._daemons.enter_context(
                start_host(self.binaries, self.directory / name, *own)
            )
        if not self._hosts:
            api.import_image(IMAGE, self.root)
        self._hosts.append(api)
        return api

    def wait_for_copies(self, copies: int) -> None:
        wait_until("every shard has its copies", lambda: count_copies(self._hosts[0]) >= copies)

    def clear(self) -> None:
        if self._hosts:
            remove_sandboxes(self._hosts[-1])
        running = "*/state/run/sandboxes/*"
        wait_until("no instance is left", lambda: not any(self.directory.glob(running)))


@contextmanager
def open_stage(binaries: Path, root: Path) -> Iterator[Stage]:
    with ExitStack() as daemons:
        directory = Path(tempfile.mkdtemp(prefix="tp-bench-", dir="/var/tmp"))
        daemons.callback(remove_directory, directory)
        stage = Stage(binaries, root, directory, daemons)
        try:
            yield stage
        finally:
            stage.clear()


def run_together(work: Callable[[Item], object], items: Iterable[Item], at_once: int = 0) -> None:
    """By default, all items are worked on at once."""
    listed = list(items)
    with ThreadPoolExecutor(at_once or len(listed)) as pool:
        list(pool.map(work, listed))


def list_names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}-{number}" for number in range(count)]
