"""Three store nodes and two hosts that share only a secret and a key, and teams on them."""

import itertools
import json
import os
import secrets
import subprocess
import tempfile
from pathlib import Path

import httpx
import pytest
import tidepool

from hosts import Host, build_root, end_hosts
from launcher import CliError, wait_until
from outside import Outside

BINARIES = Path(os.environ["TIDEPOOL_TEST_BINARIES"])
ROOT = build_root("lean")
ADDRESSES = ["127.0.1.1:7400", "127.0.1.2:7400"]
# The last three are free until the store moves.
STORES = [f"127.0.0.1:{port}" for port in range(7401, 7407)]
# Stays in the background, and counts the lines that it gets.
COUNTER = """mkfifo /root/in /root/out
    (n=0; while read _ </root/in; do n=$((n + 1)); echo $n >/root/out; done) >/dev/null 2>&1 &"""
COUNT = "echo >/root/in; cat /root/out"
MODEL_KEY = "the-key-of-the-hosts"
numbers = itertools.count()


class Store:
    def __init__(self, directory):
        self.directory, self.secret, self.nodes = directory, directory / "secret", []
        self.secret.write_text(secrets.token_hex(32) + "\r\n")

    def build_command(self, number, peers):
        argv = [BINARIES / "tidepool-store", "run", f"--data={self.directory}/{number}"]
        return [*argv, f"--listen={peers[number]}", f"--peers={','.join(peers)}"]

    def start(self, peers):
        for number in reversed(range(3)):
            argv = [*self.build_command(number, peers), f"--secret={self.secret}"]
            with (self.directory / f"{number}.log").open("ab") as log:
                self.nodes.append(subprocess.Popen(argv, stdout=log, stderr=log))

    def kill(self):
        while self.nodes:
            self.nodes[-1].kill()
            self.nodes.pop().wait()


class Member:
    """The holder of a token, at one host."""

    def __init__(self, team, token, address):
        self.team, self.token, self.address = team, token, address
        self.client = tidepool.Client(address, token=token)
        self.http = open_http(address, {"Authorization": f"Bearer {token}"})

    def cli(self, words, *more, stdin=""):
        env = os.environ | {"TIDEPOOL_TOKEN": self.token, "TIDEPOOL_HOSTS": self.address}
        argv = [BINARIES / "tidepool", "--json", *words.split(), *more]
        done = subprocess.run(argv, input=stdin, capture_output=True, text=True, env=env)
        if done.returncode != 0:
            raise CliError(done.stdout + done.stderr)
        return json.loads(done.stdout)

    def list_names(self, kind):
        return sorted(item["name"] for item in self.cli(f"{kind} list"))


def open_http(address, headers):
    return httpx.Client(base_url=f"https://{address}", headers=headers, verify=False, timeout=120)


def refused(text):
    return pytest.raises(CliError, match=text)


@pytest.fixture(scope="session")
def outside(tmp_path_factory):
    return Outside(tmp_path_factory.mktemp("outside"))


@pytest.fixture(scope="session")
def store(outside):
    with tempfile.TemporaryDirectory(prefix="tp-teams-", dir="/var/tmp") as directory:
        store = Store(Path(directory))
        store.start(STORES[:3])
        yield store
        store.kill()


@pytest.fixture(scope="session")
def shared_hosts(store, outside):
    directory = Path(tempfile.mkdtemp(prefix="tp-teams-", dir="/var/tmp"))
    (directory / "key").write_text(secrets.token_hex(32) + "\n")
    common = [f"--store={address}" for address in STORES]
    common += [f"--store-secret={store.secret}", f"--domain-key={directory}/key"]
    common += [f"--outbound-ca={outside.root_certificate}", "--total-memory=3GiB"]
    (directory / "model.key").write_text(MODEL_KEY)
    common += [
        "--model-url=openai=https://api.good.test",
        f"--model-key=openai=file:{directory}/model.key",
    ]
    own = [[], ["--confine-users=confined", "--restart-time=10m", "--forget-after=1s"]]
    hosts = [
        Host(
            BINARIES,
            directory / f"host-{n}",
            [*common, f"--listen={address}", *own[n]],
            may_pull=n == 1,
        )
        for n, address in enumerate(ADDRESSES)
    ]
    try:
        for host in hosts:
            host.wait_until_ready()
        wait_until("all have joined", lambda: hosts[0].cli("status")["store"].get("copies") == 3)
        hosts[0].cli("image import root", ROOT)
        yield hosts
    finally:
        end_hosts(hosts, directory)


@pytest.fixture
def hosts(shared_hosts):
    yield shared_hosts
    for host in shared_hosts:
        host.revive()
    shared_hosts[0].remove_sandboxes()


@pytest.fixture
def operator(hosts):
    return hosts[0].cli


@pytest.fixture
def join(operator):
    members = []

    def join_team(team, options="", at=0):
        token = operator(f"token create holder --team {team} {options}")["token"]
        members.append(Member(team, token, ADDRESSES[at]))
        return members[-1]

    yield join_team
    for member in members:
        member.client.close()
        member.http.close()


@pytest.fixture
def found(operator, join):
    def found_team(options=""):
        return join(operator(f"team create t{next(numbers)} --image root {options}")["name"])

    return found_team


@pytest.fixture
def gateway(hosts, monkeypatch):
    url = f"http://{hosts[1].e2b_address}"
    for name in ["E2B_API_URL", "E2B_SANDBOX_URL", "E2B_VOLUME_API_URL"]:
        monkeypatch.setenv(name, url)
    with httpx.Client(base_url=url, timeout=120) as client:
        yield client
