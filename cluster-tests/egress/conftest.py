"""One host for all tests, and sandboxes on it."""

import itertools
import os
from pathlib import Path

import pytest
import tidepool

from hosts import build_root, run_hosts
from launcher import wait_until
from outside import Outside

BINARIES = Path(os.environ["TIDEPOOL_TEST_BINARIES"])
INSIDE = Path(__file__).with_name("inside.py").read_text()
IS_LONG = os.environ.get("TIDEPOOL_LONG") == "1"
ROOTS = {name: build_root(name) for name in ["lean", *["clients"] * IS_LONG]}
long = pytest.mark.skipif(not IS_LONG, reason="takes minutes: ops/test --long")
numbers = itertools.count()


@pytest.fixture(scope="session")
def outside(tmp_path_factory):
    return Outside(tmp_path_factory.mktemp("outside"))


@pytest.fixture(scope="session")
def shared_host(outside):
    with run_hosts(BINARIES, outside, 1, ROOTS["lean"]) as [host]:
        yield host


@pytest.fixture
def host(shared_host, outside):
    for seen in (outside.requests, outside.contacts, outside.lookups, outside.cues):
        seen.clear()
    yield shared_host
    shared_host.revive()
    shared_host.remove_sandboxes()


@pytest.fixture
def client(host):
    with tidepool.Client(str(host.socket)) as opened:
        yield opened


@pytest.fixture
def create(host, client):
    def create_sandbox(options):
        return client.get(host.cli(f"sandbox create s{next(numbers)} root {options}")["id"])

    return create_sandbox


def expect(sandbox, *steps, **options):
    """Runs the Python of each step, whose line of output must begin as the step says."""
    code = "\n".join([INSIDE, "import os, socket, ssl", *(code for code, _ in steps)])
    result = sandbox.exec(["python3", "-Sc", code], check=True, **options)
    for line, (code, start) in zip(result.text.splitlines(), steps, strict=True):
        assert line.startswith(start), (code, line)
    return result


def recover(host, sandbox):
    """Brings a sandbox back after the death of its machine."""
    host.revive()
    wait_until("the death is known", lambda: sandbox.describe().state == "dead")
    sandbox.restore()
