"""A team on the cluster of `tidepool-test-cluster`, and its sandboxes."""

import contextlib
import itertools
import json
import re
import shutil
import subprocess

import pytest
from cluster import IMAGE, SOCKETS

from members import Member, Terminal

numbers = itertools.count()


def pytest_collection_modifyitems(items):
    """Kills hosts last: a dead one slows down every later client."""
    items.sort(key=lambda item: item.path.name == "test_failover.py")


def operate(words):
    argv = ["tidepool", "--json", f"--hosts={','.join(SOCKETS)}", *words.split()]
    return json.loads(subprocess.check_output(argv))


@pytest.fixture(scope="session")
def token():
    operate(f"team create lab --image {IMAGE}")
    return operate("token create ann --team lab")["token"]


@pytest.fixture
def member(token, tmp_path):
    return Member("lab", token, tmp_path)


@pytest.fixture
def box(member):
    """The name of a new sandbox. Its capital letter must outlast `ssh`."""
    name = f"Box-{next(numbers)}"
    member.ask(f"sandbox create {name} {IMAGE}")
    yield name
    member.ask(f"sandbox rm {name} --forget")


@pytest.fixture
def start(member):
    """Starts programs that end with the test."""
    with contextlib.ExitStack() as stack:

        def start_program(line, **options):
            process = stack.enter_context(member.start(line, **options))
            stack.callback(process.kill)
            return process

        yield start_program


@pytest.fixture
def open_terminal(start):
    return lambda words: Terminal(start(f"ssh -tt {words}", stderr=subprocess.STDOUT))


@pytest.fixture
def rsync(member, box):
    """Lends this machine's rsync to the sandbox, and returns the start of a command line."""
    program, copies = shutil.which("rsync"), member.directory / "rsync"
    needed = re.findall(r"/\S+", subprocess.check_output(["ldd", program], text=True))
    copies.mkdir()
    for path in [program, *needed]:
        shutil.copy(path, copies)
    member.run(f"tidepool cp rsync {box}:/opt")
    loader = next(copies.glob("ld-*")).name
    inside = f"/opt/rsync/{loader} --library-path /opt/rsync /opt/rsync/rsync"
    return f"rsync -e 'ssh -F config' --rsync-path '{inside}'"
