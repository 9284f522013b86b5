"""Sandboxes of the E2B SDK that die between its calls."""

import itertools
import os
import socket

import pytest
from e2b import Sandbox

HOST_KILL_EVERY = int(os.environ["TIDEPOOL_TEST_HOST_KILL_EVERY"])
kills = itertools.count(1)


class Victim:
    """Calling it returns its sandbox, after a fault if the test runs with faults."""

    def __init__(self, sandbox: Sandbox, has_faults: bool):
        self.sandbox, self.id, self.has_faults = sandbox, sandbox.sandbox_id, has_faults

    def __call__(self) -> Sandbox:
        return self.suffer("kill-sandbox" if next(kills) % HOST_KILL_EVERY else "kill-host")

    def streaming(self) -> Sandbox:
        """Spares the host, whose gateway may serve an open stream."""
        return self.suffer("kill-sandbox")

    def suffer(self, fault: str) -> Sandbox:
        if self.has_faults:
            with socket.socket(socket.AF_UNIX) as cluster:
                cluster.connect(os.environ["TIDEPOOL_TEST_FAULTS"])
                cluster.sendall(f"{fault} {self.id}\n".encode())
                assert cluster.recv(3) == b"ok\n"
        return self.sandbox


@pytest.fixture(params=["calm", "killed"])
def create(request):
    def create_victim(template="small", timeout=3600, **options):
        sandbox = Sandbox.create(template, timeout, **options)
        request.addfinalizer(sandbox.kill)
        return Victim(sandbox, request.param == "killed")

    return create_victim


@pytest.fixture
def box(create):
    return create()


@pytest.fixture
def sandbox():
    with Sandbox.create("small") as made:
        yield made
