import os
from pathlib import Path

import httpx
import tidepool
from e2b import Sandbox

from conftest import BINARIES, ROOTS, long, recover, refused, run
from hosts import E2B_KEY, run_hosts
from outside import HOST

pytestmark = long
INSIDE = (Path(__file__).parents[1] / "egress/inside.py").read_text()
SERVER = """import http.server as h, os
server = h.HTTPServer(("127.0.0.1", 8000), h.SimpleHTTPRequestHandler)
os.chdir("/root"), os.fork() or server.serve_forever()"""
DROP = "{ type filter hook %s priority 0; policy drop; }"
AGENT = """import json, os
tools = [{"type": "function", "function": {"name": "bash"}}]
for n in "123":
    open("/root/log", "a").write(n)
    body = {"model": "m", "messages": [{"role": "user", "content": n}], "tools": tools}
    ask(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json.dumps(body))"""


def run_python(sandbox, code):
    return sandbox.exec(["python3", "-c", f"{INSIDE}\n{code}"], check=True).text.splitlines()


def test_files_and_ports_work_after_a_restore(host, client):
    box, content = client.create("root", isolation="vm"), os.urandom(5 << 20)
    run_python(box, SERVER)
    box.files.write("/root/f", content)
    recover(host, box.id)
    with box.forward_port(8000) as port:
        assert httpx.get(f"http://127.0.0.1:{port}/f", timeout=120).content == content


def test_firewall_inside_closes_ports_but_not_commands_or_files(outside):
    chains = (f"add chain inet t {hook} {DROP % hook}" for hook in ["input", "output"])
    with (
        run_hosts(BINARIES, outside, 1, ROOTS["docker"]) as [host],
        tidepool.Client(str(host.socket)) as client,
    ):
        box = client.create("root", isolation="vm")
        run_python(box, SERVER)
        run(host, box.id, f"nft 'add table inet t; {'; '.join(chains)}'")
        box.files.write("/root/f", "passes")
        recover(host, box.id)
        transport = httpx.HTTPTransport(uds=str(host.socket))
        with httpx.Client(transport=transport, timeout=120) as api:
            url = f"http://host/v1/sandboxes/{box.id}/ports/8000"
            assert "a firewall has to" in api.get(url, headers={"Upgrade": "tcp"}).text
        run(host, box.id, "nft insert rule inet t input iif lo accept")
        run(host, box.id, "nft insert rule inet t output oif lo accept")
        with box.forward_port(8000) as port:
            assert httpx.get(f"http://127.0.0.1:{port}/f", timeout=120).text == "passes"


def test_rules_hold_and_a_write_leaves_once(host, client, outside):
    host.cli("sandbox create a root --allow api.good.test --writes once")
    box = client.get("a")
    run(host, "a", "sleep 1d >/dev/null 2>&1 &")
    start = box.checkpoint()
    paid, forbidden = run_python(box, "ask('/pay', 'a'); ask('http://api.bad.test/echo')")
    assert (paid, forbidden[:5]) == ("201 - 1", "error")
    box.rollback(start)
    assert run_python(box, "ask('/pay', 'a')") == ["201 replayed 1"]
    assert len(outside.requests) == 1


def test_network_reaches_the_outside_only_if_it_was_asked_for(host, client):
    for name, option, wanted in [("a", "--network", "200"), ("b", "", "error")]:
        host.cli(f"sandbox create {name} root {option}")
        code = f"""import socket; socket.setdefaulttimeout(20)
ask('http://api.good.test/echo'); ask('http://{HOST}/echo')"""
        assert [line.split()[0] for line in run_python(client.get(name), code)] == [wanted, "error"]


def test_each_request_of_an_agent_inside_ends_a_turn(host, client, outside):
    host.cli("sandbox create a root --agent other --model-url openai=https://api.good.test")
    assert [line[:3] for line in run_python(client.get("a"), AGENT)] == ["201"] * 3
    turns = [turn["turn"] for turn in host.cli("turn list a") if turn["key"].startswith("request")]
    assert len(turns) == 3
    host.cli(f"fork a b --files-only --checkpoint @{turns[1]}")
    assert run(host, "b", "cat /root/log") == "12"


def test_e2b_program_pauses_and_goes_on(host, monkeypatch):
    monkeypatch.setenv("E2B_API_KEY", E2B_KEY)
    for name in ["E2B_API_URL", "E2B_SANDBOX_URL"]:
        monkeypatch.setenv(name, f"http://{host.e2b_address}")
    sandbox = Sandbox.create("root", 3600, request_timeout=600)
    sandbox.files.write("/tmp/note", "kept")
    pid = sandbox.commands.run("sleep 1d", background=True, timeout=0).pid
    sandbox.pause()
    assert "cloud" in sandbox.connect().commands.run("uname -r").stdout
    assert [process.pid for process in sandbox.commands.list()] == [pid]
    assert sandbox.files.read("/tmp/note") == "kept"


def test_team_that_demands_microvms_gets_no_container(host):
    host.cli("team create strangers --image root --isolation vm")
    with refused("need `--isolation vm`"):
        host.cli("sandbox create a root --team strangers --isolation container")
    assert host.cli("sandbox create a root --team strangers")["isolation"] == "vm"
    with refused("need `--isolation vm`"):
        host.cli("fork a b --team strangers --files-only --isolation container")
