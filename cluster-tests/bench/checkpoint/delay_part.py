"""The part that counts round trips: it times operations with and without a delay to the store."""

import os
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from benches.api import Api
from benches.daemons import PORTS, choose_address, count_copies, run_daemon, start_host
from benches.machine import BenchError, now_ms
from launcher import wait_until
from part import QUICK_ROUNDS_FACTOR, SAVE_READS_S, Part
from relay import FAR_ADDRESS, Relay, run_relay
from workload import IMAGE, Heap, Server

PYTHON_IMAGE = "python"
FIRST_COMMAND = ["python3", "-c", "import asyncio, json, sqlite3"]
OPERATIONS = ["restore", "first_command", "first_sandbox", "files_turn"]
HEAP = Heap(1 << 20)


@dataclass(frozen=True)
class Host:
    api: Api
    name: str

    @contextmanager
    def run_sandbox(self, image: str) -> Iterator[str]:
        sandbox = self.api.create(f"{image}-on-{self.name}", image, host=self.name)
        try:
            yield sandbox
        finally:
            self.api.forget(sandbox)

    def wait_for_images(self) -> None:
        images = self.api.socket_path.parent / "state/fs/images"
        marks = [image / "complete" for image in images.iterdir()]
        wait_until("the host has its images", lambda: all(map(Path.exists, marks)))


class FarStore:
    """A store of three nodes behind the relay."""

    def __init__(self, part: Part, relay: Relay) -> None:
        self.part, self.relay = part, relay
        self.addresses = [f"{FAR_ADDRESS}:{next(PORTS)}" for _ in range(3)]
        self.secret, self.key = part.directory / "secret", part.directory / "key"
        for file in (self.secret, self.key):
            file.touch(0o600)
            file.write_text(os.urandom(32).hex())

    @contextmanager
    def run(self) -> Iterator[None]:
        program = [*self.relay.enter_far_network, str(self.part.binaries / "tidepool-store"), "run"]
        shared = [f"--secret={self.secret}", *(f"--peers={peer}" for peer in self.addresses)]
        with ExitStack() as stack:
            for number, address in enumerate(self.addresses):
                directory = self.part.directory / f"store-{number}"
                directory.mkdir()
                argv = [*program, *shared, f"--data={directory}/data", f"--listen={address}"]
                # The hosts wait for the nodes.
                stack.enter_context(run_daemon(directory / "log", lambda: True, *argv))
            yield

    @contextmanager
    def run_host(self, name: str, round_trip_ms: float = 0) -> Iterator[Host]:
        """Runs a new host. QUIC would take a change of the delay during its life for congestion."""
        self.relay.round_trip_ms = round_trip_ms
        options = [f"--host-name={name}", f"--listen={choose_address()}"]
        options += [f"--store-secret={self.secret}", f"--domain-key={self.key}"]
        options += [f"--store={address}" for address in self.addresses]
        with start_host(self.part.binaries, self.part.directory / name, *options) as api:
            wait_until("three nodes have every shard", lambda: count_copies(api) >= 3)
            yield Host(api, name)


def save_server(api: Api, name: str) -> Server:
    """Leaves a small server in the store, and on no host."""
    server = Server.start(api, name, HEAP)
    try:
        server.write(HEAP.written_pages)
    finally:
        api.call("DELETE", f"sandboxes/{server.sandbox}")
    return server


def time_commands(host: Host) -> list[tuple[str, float]]:
    began_ms = now_ms()
    with host.run_sandbox(PYTHON_IMAGE) as sandbox:
        turn = host.api.exec(sandbox, *FIRST_COMMAND)
        times = [("first_command", turn.committed_ms - turn.began_ms)]
        times.append(("first_sandbox", turn.committed_ms - began_ms))
        host.wait_for_images()
        for _ in range(QUICK_ROUNDS_FACTOR):
            key = uuid.uuid4().hex
            turn = host.api.exec(sandbox, "sh", "-c", f"echo {key} >>/root/file", key=key)
            if turn.info["verdict"] != "files":
                raise BenchError(f"a turn that wrote a file has the verdict {turn.info['verdict']}")
            times.append(("files_turn", turn.committed_ms - turn.began_ms))
    return times


def time_restore(host: Host, server: Server) -> float:
    with host.run_sandbox(IMAGE):
        host.wait_for_images()
    try:
        began_ms = now_ms()
        # The command line and the Python client send a key too, which costs a commit.
        host.api.work(f"sandboxes/{server.sandbox}/restore", {"key": uuid.uuid4().hex})
        took_ms = now_ms() - began_ms
        replace(server, api=host.api).write(1)
        return took_ms
    finally:
        host.api.forget(server.sandbox)


def measure_round_trips(part: Part, python_root: Path, delay_ms: float) -> None:
    runs = [("direct", 0.0), ("delayed", delay_ms)] * part.rounds
    with run_relay() as relay, (store := FarStore(part, relay)).run():
        with store.run_host("importer") as host:
            host.api.import_image(PYTHON_IMAGE, python_root)
            host.api.import_image(IMAGE, part.workload_root)
            servers = [save_server(host.api, f"server-{number}") for number in range(len(runs))]
        with store.run_host("learner") as host, host.run_sandbox(PYTHON_IMAGE) as sandbox:
            host.api.exec(sandbox, *FIRST_COMMAND)
            time.sleep(SAVE_READS_S)
        for number, (link, round_trip_ms) in enumerate(runs):
            with store.run_host(f"{link}-{number}", round_trip_ms) as host:
                times = [*time_commands(host), ("restore", time_restore(host, servers[number]))]
            for operation, took_ms in times:
                part.figures.add(f"{operation}_{link}_ms", took_ms)
    medians = part.figures.compute_medians()
    part.figures.add("delay_ms", delay_ms)
    for operation in OPERATIONS:
        added_ms = medians[f"{operation}_delayed_ms"] - medians[f"{operation}_direct_ms"]
        part.figures.add(f"{operation}_round_trips", added_ms / delay_ms)
