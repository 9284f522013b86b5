"""Sandboxes that sleep in the store."""

import json
import re
import shlex
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from e2b import Sandbox

from conftest import BINARIES, COUNT, COUNTER, refused
from launcher import wait_until
from sandbox_pids import list_sandbox_pids


def is_asleep(host, name):
    return "asleep_since_ms" in host.cli("sandbox show", name)


def is_alive(pid):
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def test_sleeper_costs_nothing_and_wakes_once_with_its_memory(hosts, operator):
    sandbox = operator("sandbox create web root")["id"]
    hosts[0].exec("web", COUNTER)
    assert any(map(is_alive, list_sandbox_pids([sandbox])))
    hosts[1].cli("sandbox sleep web")
    operator("turn list web")
    assert all(is_asleep(host, "web") for host in hosts)
    # The ended init stays as a zombie until the machine's first process reaps it.
    assert not any(map(is_alive, list_sandbox_pids([sandbox])))
    wait_until("no mount is left", lambda: sandbox not in Path("/proc/mounts").read_text())
    count = f"flock /root sh -c '{COUNT}'"
    with ThreadPoolExecutor(4) as pool:
        counts = pool.map(lambda host: host.exec("web", count)["text"], hosts * 2)
    assert sorted(counts) == ["1", "2", "3", "4"]

    operator("sandbox sleep web")
    operator("host drain host-0")
    try:
        assert hosts[0].exec("web", COUNT)["text"] == "5"
        assert operator("sandbox show web")["host"] == "host-1"
    finally:
        operator("host drain --undo host-0")
    operator("sandbox sleep web")
    operator("fork web copy")
    assert hosts[1].exec("copy", COUNT)["text"] == "6"
    assert is_asleep(hosts[1], "web") and operator("ls web:/root")
    operator("sandbox sleep web")
    operator("sandbox rm web")
    with refused("restore"):
        hosts[1].exec("web", COUNT)


def test_only_an_idle_sandbox_falls_asleep(hosts, operator):
    operator("sandbox create busy root --sleep-after 1s")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(hosts[1].exec, "busy", "mkfifo /root/go; cat /root/go")
        wait_until("it waits", lambda: operator("ls busy:/root/go"))
        operator("sandbox create idle root --sleep-after 2s")
        wait_until("it sleeps", lambda: is_asleep(hosts[1], "idle"))
        with refused("cannot sleep"):
            operator("sandbox sleep busy")
        hosts[0].exec("busy", "echo done >/root/go")
    assert waiting.result()["text"] == "done"
    wait_until("it sleeps too", lambda: is_asleep(hosts[0], "busy"))


def test_background_command_sleeps_unless_a_client_waits_for_it(hosts, operator, found):
    member = found()
    sandbox, name = member.client.create("root", name="web", sleep_after=1), f"{member.team}~web"
    waiter = sandbox.start("echo before; mkfifo /root/go; cat /root/go")
    victim = sandbox.start("sleep 1d")
    wait_until("it sleeps", lambda: is_asleep(hosts[1], name))
    assert {job["key"] for job in member.cli("command list")} == {waiter.key, victim.key}
    assert is_asleep(hosts[1], name)
    member.cli("command kill web", victim.key)
    assert victim.wait().code == 143
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(waiter.wait)
        wait_until("it waits", lambda: member.cli("command list web")[0]["state"] == "running")
        operator("sandbox create idle root --sleep-after 2s")
        wait_until("a neighbour sleeps", lambda: is_asleep(hosts[1], "idle"))
        assert not is_asleep(hosts[1], name)
        sandbox.exec("echo after >/root/go")
    assert waiting.result().text == "before\nafter\n"


def test_command_whose_client_has_left_lets_its_sandbox_sleep(hosts, operator):
    operator("sandbox create web root --sleep-after 1s")
    request = {"argv": ["sleep", "1d"], "key": "left"}
    with (
        httpx.Client(transport=httpx.HTTPTransport(uds=str(hosts[0].socket))) as client,
        client.stream("POST", "http://host/v1/sandboxes/web/exec", json=request, timeout=120) as r,
    ):
        assert "started" in next(r.iter_lines())
    wait_until("it sleeps", lambda: is_asleep(hosts[1], "web"))
    assert [job["key"] for job in operator("command list web")] == ["left"]


def test_agent_that_asks_its_model_stays_awake(hosts, operator, outside):
    thought = threading.Event()
    outside.cues["received /v1/think"] = thought.wait
    ask = "import os, time, urllib.request as r; url = os.getenv('OPENAI_BASE_URL')"
    once = f"{ask}; r.urlopen(url + '/think', b'hm')"
    again = f"{ask}\nwhile not time.sleep(0.5): r.urlopen('http://api.good.test/', bytes(4000))"
    try:
        for name, option, code in [("inside", "--agent other", once), ("own", "--network", again)]:
            operator(f"sandbox create {name} root --sleep-after 3s {option}")
            hosts[0].exec(name, f'python3 -c "{code}" >/dev/null 2>&1 &')
        wait_until("the model thinks", lambda: outside.list_writes("/v1/think"))
        operator("sandbox create idle root --sleep-after 7s")
        wait_until("a neighbour sleeps", lambda: is_asleep(hosts[1], "idle"))
        assert not is_asleep(hosts[1], "inside") and not is_asleep(hosts[1], "own")
    finally:
        thought.set()
    wait_until("it sleeps after its last step", lambda: is_asleep(hosts[1], "inside"))


@pytest.mark.parametrize("command", ["sleep inside", "stop inside", "move inside host-1"])
def test_planned_stop_lets_a_model_finish_its_response(hosts, operator, outside, command):
    path, thought = "/v1/chat/completions", threading.Event()
    choice = {
        "index": 0,
        "message": {"role": "assistant", "content": "hi"},
        "finish_reason": "stop",
    }

    def think(request, _body):
        thought.wait()
        reply = json.dumps({"choices": [choice]}).encode()
        request.respond(200, reply, **{"Content-Type": "application/json"})

    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hm"}]})
    code = f"""import os, urllib.request as r
url, kind = os.getenv('OPENAI_BASE_URL') + '/chat/completions', 'application/json'
print(r.urlopen(r.Request(url, b'{body}', {{'Content-Type': kind}})).read())"""
    outside.routes["v1"], before = think, len(outside.list_writes(path))
    try:
        operator("sandbox create inside root --agent other")
        hosts[0].exec("inside", f"python3 -c {shlex.quote(code)} >/root/said 2>&1 &")
        wait_until("the model thinks", lambda: outside.list_writes(path)[before:])
        # The model takes longer than a stop that does not wait.
        threading.Timer(3, thought.set).start()
        operator(f"sandbox {command}")
        assert thought.is_set()
    finally:
        thought.set()
        del outside.routes["v1"]
    if command.startswith("stop"):
        operator("restore inside")
    wait_until("the agent has ended", lambda: hosts[0].exec("inside", "cat /root/said")["text"])
    assert "finish_reason" in hosts[0].exec("inside", "cat /root/said")["text"]
    assert len(outside.list_writes(path)) == before + 1


def test_stop_that_cuts_a_request_to_a_model_tells_so(hosts, operator, outside):
    path, thought = "/v1/chat/completions", threading.Event()
    outside.cues[f"received {path}"], before = thought.wait, len(outside.list_writes(path))
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hm"}]})
    code = f"""import os, urllib.request as r
r.urlopen(os.getenv('OPENAI_BASE_URL') + '/chat/completions', b'{body}')"""

    def stop():
        argv = [BINARIES / "tidepool", f"--socket={hosts[0].socket}", "sandbox", "stop", "cut"]
        return subprocess.run(argv, check=True, capture_output=True, text=True).stderr

    try:
        operator("sandbox create cut root --agent other")
        hosts[0].exec("cut", f"python3 -c {shlex.quote(code)} >/dev/null 2>&1 &")
        wait_until("the model thinks", lambda: outside.list_writes(path)[before:])
        # A paused agent cannot read its response, so the stop does not wait.
        operator("sandbox pause cut")
        assert "still waiting for its model" in stop()
    finally:
        thought.set()
    operator("restore cut")
    assert "model" not in stop()
    assert len(operator("events --kind sandbox.interrupted --sandbox cut")["events"]) == 1


def test_gateway_lets_a_background_command_sleep(found, gateway):
    member = found()
    sandbox = Sandbox.create("root", 3600, api_key=member.token)
    started = sandbox.commands.run("cat", background=True, stdin=True, timeout=0)
    started.disconnect()
    wait_until("it sleeps", lambda: member.cli("sandbox sleep", sandbox.sandbox_id))
    again = sandbox.commands.connect(started.pid)
    sandbox.commands.send_stdin(started.pid, "awake")
    sandbox.commands.close_stdin(started.pid)
    assert again.wait().stdout == "awake"


def test_gateway_wakes_a_sleeper_but_not_for_a_reader_or_beyond_a_quota(found, join, gateway):
    member = found("--sandboxes 1")
    sandbox = Sandbox.create("root", 3600, api_key=member.token)
    sandbox.files.write("/tmp/note", "kept")
    member.client.get(sandbox.sandbox_id).sleep()
    reader = join(member.team, "--read-only")
    with refused("does not wake it"):
        reader.cli(f"ls {sandbox.sandbox_id}:/tmp")
    assert Sandbox.get_metrics(sandbox.sandbox_id, api_key=reader.token) == []
    member.cli("sandbox create other root")
    with pytest.raises(Exception, match="quota"):
        sandbox.connect()
    member.cli("sandbox rm other")
    assert sandbox.get_info().state == "running"
    assert sandbox.commands.run("cat /tmp/note").stdout == "kept"


def test_free_room_shrinks_with_sandboxes_and_grows_with_sleep(hosts, operator):
    def read_free_bytes():
        with httpx.Client(transport=httpx.HTTPTransport(uds=str(hosts[0].socket))) as client:
            text = client.get("http://host/metrics", timeout=120).text
        return float(re.search(r"^\w+_sandbox_memory_free_bytes (\S+)", text, re.MULTILINE)[1])

    operator("sandbox create web root")
    hosts[0].exec("web", "head -c 8M /dev/zero | tr '\\0' x >/dev/shm/big")
    assert 2 << 30 < read_free_bytes() < (3 << 30) - (7 << 20)
    operator("sandbox sleep web")
    # A container that was made ahead counts as used memory until it expires.
    wait_until("all memory is free", lambda: read_free_bytes() == 3 << 30)
