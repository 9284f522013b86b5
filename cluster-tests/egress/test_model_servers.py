"""Steps that go straight to a model server end turns."""

import asyncio
import json
import runpy
import threading
from pathlib import Path

import httpx
import pytest
from tidepool import AsyncClient, ConflictError

from conftest import expect, recover
from launcher import CliError, wait_until
from outside import ALLOWED, FORBIDDEN, GREETING_PORT, HOST, PRIVATE

AGENT = ["python3", "-Sc", Path(__file__).with_name("model_agent.py").read_text()]
STEP = "/llm/v1/chat/completions"


class Model:
    """Streams the number of each call. A cue runs in the middle of the stream of that call."""

    def __init__(self):
        self.steps = []
        self.cues = {}

    def __call__(self, handler, body):
        self.steps.append(len(json.loads(body)["messages"]))
        call = len(self.steps)
        deltas = [{"choices": [{"delta": {"content": text}}]} for text in ("call-", str(call))]
        events = [f"data: {json.dumps(delta)}\n\n".encode() for delta in deltas]
        pause = lambda: self.cues.pop(call, lambda: None)()  # noqa: E731
        handler.stream("text/event-stream", [*events, b"data: [DONE]\n\n"], pause)


@pytest.fixture
def model(outside):
    outside.routes["llm"] = Model()
    return outside.routes["llm"]


def list_turns(host, sandbox, start):
    turns = host.cli("turn list", sandbox.id)
    return [turn["turn"] for turn in turns if turn["command"].startswith(start)]


def test_steps_pass_rules_secrets_and_the_ledger_and_a_fork_goes_on(host, create, outside, model):
    host.cli("secret set TOKEN --host inner.good.test", stdin="the trainer's key")
    box = create("--model-at inner.good.test:443 --writes once --secret TOKEN")
    # A command ends while the model streams. It would wait for ever if the agent had a part.
    model.cues[2] = lambda: box.exec("true", check=True)
    said = box.exec([*AGENT, "https://inner.good.test", "3"], key="agent", check=True)
    assert said.text.split() == ["call-1", "call-2", "call-3"]
    assert {r.headers["authorization"] for r in outside.requests} == {"the trainer's key"}
    requests = list_turns(host, box, "(request to m)")
    assert len(requests) == len(list_turns(host, box, "(answer of m)")) == 3
    assert box.egress.list_writes() == []
    assert box.describe().model_at == ("inner.good.test:443",)

    expect(
        box,
        ("ask('https://inner.good.test/pay', 'a')", "201"),
        (f"ask('http://{PRIVATE}/echo')", "403"),
    )
    assert [write.path for write in box.egress.list_writes()] == ["/pay"]

    fork = box.fork(checkpoint=f"@{requests[1]}")
    said = fork.exec([*AGENT, "https://inner.good.test", "3"], key="agent", check=True)
    assert said.text.split() == ["call-1", "call-4", "call-5"]
    assert model.steps == [0, 1, 2, 1, 2]
    host.cli("secret rm TOKEN")


def test_restored_agent_loses_at_most_the_call_under_way(host, create, model):
    box = create(f"--model-at {PRIVATE}:80")
    killed = threading.Event()

    def kill_after_the_checkpoint():
        wait_until("it is committed", lambda: len(list_turns(host, box, "(request")) == 3)
        host.kill_machine()
        killed.set()

    model.cues[3] = kill_after_the_checkpoint
    command = box.start([*AGENT, f"http://{PRIVATE}", "4"])
    killed.wait()
    recover(host, box)
    assert command.wait().text.split() == ["call-1", "call-2", "call-4", "call-5"]
    assert model.steps == [0, 1, 2, 2, 3]


def test_name_opens_its_address_alone_and_within_the_grants(host, client, create):
    box = create(f"--model-at {HOST}:80")
    connect = f"print(socket.socket().connect_ex(('{ALLOWED}', {GREETING_PORT})) != 0)"
    expect(box, (f"ask('http://{HOST}/echo')", "200"), (connect, "True"))

    host.cli("team create lab --image root")
    with pytest.raises(CliError, match="--model-at"):
        host.cli(f"sandbox create refused root --team lab --model-at {PRIVATE}")
    named = host.cli("sandbox create named root --team lab --model-at inner.good.test")
    expect(client.get(named["id"]), ("ask('http://inner.good.test/echo')", "403"))

    host.cli(f"team set lab --model-at {PRIVATE}:80")
    assert "model_at" not in host.cli("sandbox create closed root --team lab")
    own = host.cli("sandbox create own root --team lab --network --model-at none")
    assert "model_at" not in own
    assert "model_at" not in host.cli("fork own own-fork --team lab")["sandbox"]
    with pytest.raises(CliError, match="cannot stand beside"):
        host.cli("sandbox create mixed root --model-at none --model-at @models")
    plain = host.cli("sandbox create plain root --team lab --network")
    assert plain["model_at"] == [f"{PRIVATE}:80"]
    expect(
        client.get(plain["id"]),
        (f"ask('http://{PRIVATE}/echo')", "200"),
        (f"ask('https://{PRIVATE}/echo')", "error <urlopen error [Errno 104]"),
        (f"ask('http://{FORBIDDEN}/echo')", "200"),
    )


def give_first_rules(host, sandbox):
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(host.socket)), timeout=None) as api:
        url = f"http://host/v1/sandboxes/{sandbox.id}/egress"
        api.post(url, json={"allow": ["api.good.test"]}).raise_for_status()


def test_first_rules_of_a_running_sandbox_outlast_a_rollback(host, client, create, model):
    box = create("--network")
    forbidden = f"ask('http://{FORBIDDEN}/echo')"
    expect(box, (forbidden, "200"))
    old = f"s = socket.create_connection(('{FORBIDDEN}', {GREETING_PORT})); s.recv(9)"
    script = f"import socket; {old}; open('/up', 'w'); input(); s.send(b'a'); s.recv(9)"
    command = box.start(["python3", "-c", script], stdin=True)
    box.exec("until [ -e /up ]; do sleep 0.1; done")
    # A client that only waits for its server must not hang.
    model.cues[1] = lambda: give_first_rules(host, box)
    url, body = f"http://{FORBIDDEN}{STEP}", b'{"messages": []}'
    ask = f"import urllib.request as r; r.urlopen({url!r}, {body!r}).read()"
    assert not box.exec(["python3", "-c", ask], timeout=100).timed_out
    command.send("\n")
    assert "ConnectionResetError" in command.wait().error_text
    steps = [(forbidden, "403"), ("ask('/echo')", "200"), ("ask('https://api.bad.test')", "error")]
    steps += [(f"ask('https://{FORBIDDEN}/echo')", "403")]
    expect(box, *steps)
    box.rollback("@1")
    expect(box, *steps)
    with pytest.raises(ConflictError, match="created without rules"):
        create("--network").egress.update_policy(allow=[])


def test_example_of_speculation_loses_no_write(host, create, outside):
    example = Path(__file__).parents[2] / "ops/python/examples/speculation.py"
    take_step = runpy.run_path(str(example))["take_step"]
    post = "python3 -Sc \"import urllib.request as r; r.urlopen('http://api.good.test/pay', b'a')\""

    async def speculate(name):
        async with AsyncClient(str(host.socket)) as client:
            sandbox = await client.get(name)
            for step in ["true", post]:
                choice = asyncio.create_task(asyncio.sleep(0, step))
                sandbox = await take_step(sandbox, step, choice)
            return [write.path for write in await sandbox.egress.list_writes()]

    assert asyncio.run(speculate(create("--allow api.good.test --writes once").id)) == ["/pay"]
