"""One host whose sandboxes are microVMs."""

import os
import subprocess
from pathlib import Path

import pytest
import tidepool

from hosts import build_root, run_hosts
from launcher import CliError, wait_until
from outside import Outside

BINARIES = Path(os.environ["TIDEPOOL_TEST_BINARIES"])
IS_LONG = os.environ.get("TIDEPOOL_LONG") == "1"
ROOTS = {name: build_root(name) for name in ["lean", *["docker"] * IS_LONG]}
long = pytest.mark.skipif(not IS_LONG, reason="takes minutes: ops/test --long")
# Stays in the background, and counts the lines that it gets.
COUNTER = """mkfifo /root/in /root/out
    (n=0; while read _ </root/in; do n=$((n + 1)); echo $n >/root/out; done) >/dev/null 2>&1 &"""
COUNT = "echo >/root/in; cat /root/out"


@pytest.fixture(scope="session")
def outside(tmp_path_factory):
    return Outside(tmp_path_factory.mktemp("outside"))


@pytest.fixture(scope="session")
def shared_host(outside):
    with run_hosts(BINARIES, outside, 1, ROOTS["lean"]) as [host]:
        yield host


@pytest.fixture
def host(shared_host, outside):
    outside.requests.clear()
    yield shared_host
    shared_host.revive()
    shared_host.remove_sandboxes()


@pytest.fixture
def host_with_small_disk(outside):
    with run_hosts(BINARIES, outside, 1, ROOTS["lean"]) as [host]:
        host.daemon.terminate()
        host.daemon.wait()
        disk = host.directory / "disk.img"
        subprocess.run(["mkfs.ext4", "-q", "-m0", disk, "2G"], check=True)
        subprocess.run(["mount", "-o", "loop", disk, host.state], check=True)
        host.revive()
        host.cli("image import root", ROOTS["lean"])
        yield host


@pytest.fixture
def client(host):
    with tidepool.Client(str(host.socket)) as opened:
        yield opened


def run(host, sandbox, script):
    result = host.exec(sandbox, script)
    assert result["status"] == {"code": 0}, result["text"]
    return result["text"]


def refused(text):
    return pytest.raises(CliError, match=text)


def recover(host, sandbox):
    host.kill_machine()
    host.revive()
    wait_until("its death is known", lambda: host.cli("sandbox show", sandbox)["state"] == "dead")
    return host.cli("restore", sandbox)
