"""The official client of MCP for Python, over stdio and over HTTP."""

import contextlib
import functools
import json
import subprocess

import httpx2
import pytest
from cluster import IMAGE
from mcp import Client
from mcp.client.streamable_http import streamable_http_client

from launcher import wait_until
from members import ToolError, open_tools


def refused(text):
    return pytest.raises(ToolError, match=text)


@pytest.fixture
def url(start):
    return json.loads(start("tidepool --json mcp --listen 127.0.0.1:0").stdout.readline())["url"]


@contextlib.contextmanager
def open_http(url, token, **options):
    http = httpx2.AsyncClient(headers={"Authorization": f"Bearer {token}"}, timeout=120)
    with open_tools(Client(streamable_http_client(url, http_client=http), **options)) as tools:
        yield tools


def test_model_forks_merges_compares_and_rolls_back(member):
    with member.open_stdio() as tools:
        assert tools.call("list_images") == {"images": [IMAGE]}
        created = tools.call("create_sandbox", name="main", image=IMAGE)
        assert (created["checkpoint"], created["has_network"]) == ("@1", False)
        tools.call("write_file", sandbox="main", path="/code/a", content="one\ntwo\n")
        before = tools.call("checkpoint", sandbox="main")["checkpoint"]
        tools.call("fork", sandbox="main", name="trial")
        edit = {"sandbox": "trial", "path": "/code/a"}
        changes = [("one", "1"), ("two", "2")]
        edits = [tools.start("edit_file", **edit, old_text=a, new_text=b) for a, b in changes]
        assert [future.result()["path"] for future in edits] == ["/code/a"] * 2
        tools.call("write_file", sandbox="main", path="/code/a", content="other\n")
        merge = {"sandbox": "main", "from": "trial"}
        with refused("both sandboxes have changed.*code/a"):
            tools.call("merge", **merge)
        merged = tools.call("merge", **merge, prefer="theirs")["checkpoint"]
        diff = tools.call("diff", sandbox="main", dir="/code", **{"from": before})
        assert diff["is_complete"] and diff["patch"].endswith("-one\n-two\n+1\n+2\n")

        for checkpoint, text in [(before, "one\ntwo\n"), (merged, "1\n2\n")]:
            tools.call("rollback", sandbox="main", checkpoint=checkpoint)
            assert tools.call("read_file", sandbox="main", path="/code/a") == {"text": text}
        assert tools.call("list_turns", sandbox="main")["turns"][1]["command"] == "(write /code/a)"
        tools.call("remove_sandbox", sandbox="trial", forget=True)
        tools.call("remove_sandbox", sandbox="main")
        [dead] = tools.call("list_sandboxes")["sandboxes"]
        with refused("is not running.*the tool rollback"):
            tools.call("run_command", sandbox="main", command="true")
        tools.call("rollback", sandbox="main", checkpoint=dead["checkpoint"])
        listed = tools.call("list_files", sandbox="main", path="/code")
        assert listed == {"files": [{"path": "/code/a", "mode": "-rw-r--r--", "bytes": 4}]}
        tools.call("remove_sandbox", sandbox="main", forget=True)


def test_commands_and_files_keep_to_their_limits_and_keys(member, box, url):
    with open_http(url, member.token) as tools:

        def run(command, **arguments):
            return tools.call("run_command", sandbox=box, command=command, **arguments)

        first = run("echo x >>/n; wc -l </n; echo no >&2; [[ a = b ]]", key="once")
        assert (first["exit_code"], first["stdout"], first["stderr"]) == (1, "1\n", "no\n")
        assert run("echo x >>/n; wc -l </n; echo no >&2; [[ a = b ]]", key="once") == first
        keyed = {"sandbox": box, "path": "/keyed", "key": "write"}
        assert "warnings" not in tools.call("write_file", **keyed, content="one")
        with refused("other content"):
            tools.call("write_file", **keyed, content="two")
        run("echo changed >/keyed")
        assert "NOT" in tools.call("write_file", **keyed, content="one")["warnings"][0]
        late = run("echo x >>/n; wc -l </n; echo no >&2; [[ a = b ]]", key="once")
        assert "nothing ran now" in late["warnings"][0]
        assert "not UTF-8" in run(r"printf '\377'")["warnings"][0]
        long = run("seq 100000 | tee /long")
        assert "bytes left out" in long["stdout"] and long["stdout"].endswith("\n100000\n")
        assert len(long["stdout"]) < 25_000 and long["warnings"]
        page = tools.call("read_file", sandbox=box, path="/long")
        rest = tools.call("read_file", sandbox=box, path="/long", offset=page["next_offset"])
        numbers = "".join(f"{n}\n" for n in range(1, 100_001))
        assert page["text"] + rest["text"] == numbers[: 96 << 10]
        tools.call("write_file", sandbox=box, path="/bytes", content="/wA=", is_base64=True)
        assert tools.call("read_file", sandbox=box, path="/bytes") == {"base64": "/wA="}
        before = int(run("ln -s n /link")["checkpoint"][1:])
        edited = tools.call("edit_file", sandbox=box, path="/link", old_text="x", new_text="four")
        assert edited["bytes"] == 5 and int(edited["checkpoint"][1:]) > before
        assert run("sleep 1000", timeout_s=1)["exit_code"] == 124
        with refused("No such file"):
            tools.call("read_file", sandbox=box, path="/absent")
        with refused("unknown field `mounts`"):
            tools.call("create_sandbox", name="x", image=IMAGE, mounts=["/:/host"])


@pytest.mark.parametrize("transport", ["stdio", "http"])
def test_cancelled_call_ends_its_command(member, box, url, transport):
    over_http = open_http(url, member.token, mode="legacy")
    with over_http if transport == "http" else member.open_stdio(mode="legacy") as tools:
        call = tools.start("run_command", sandbox=box, command="sleep 1000", timeout_s=1000)
        wait_until("it runs", lambda: member.ask(f"command list {box}"))
        call.cancel()
        wait_until("it ends", lambda: member.ask(f"command list {box}") == [])


def test_edit_that_does_not_fit_leaves_the_file_as_it_was(member):
    member.ask(f"sandbox create full {IMAGE} --disk 20M")
    with member.open_stdio() as tools:
        fill = "seq 100000 >/a; cat /dev/zero >/fill"
        tools.call("run_command", sandbox="full", command=fill)
        edit = {"path": "/a", "old_text": "\n50000\n", "new_text": "x" * 1_000_000}
        with refused("No space.*as it was"):
            tools.call("edit_file", sandbox="full", **edit)
        compared = tools.call("run_command", sandbox="full", command="seq 100000 | cmp - /a")
        assert compared["exit_code"] == 0


def test_server_acts_only_for_the_token_of_a_team(member, url):
    with open_http(url, member.token, mode="legacy") as tools:
        listed = tools.portal.call(tools.client.list_tools).tools
    reading = {tool.name for tool in listed if tool.annotations.read_only_hint}
    assert reading == set("list_images list_sandboxes list_files read_file list_turns diff".split())
    # The server's own environment has a token, which no request may borrow.
    request = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    assert httpx2.post(url, json=request).status_code == 401
    of_page = {"Authorization": f"Bearer {member.token}", "Origin": "http://page.test"}
    assert httpx2.post(url, json=request, headers=of_page).status_code == 403
    without_team = subprocess.run(["tidepool", "mcp"], input="", capture_output=True, text=True)
    assert without_team.returncode == 2 and "only for a team" in without_team.stderr
    code, _, errors = member.attempt("tidepool mcp --listen 0.0.0.0:0")
    assert code == 2 and "no loopback address" in errors


@pytest.mark.parametrize("transport", ["stdio", "http"])
def test_long_call_reports_progress(member, box, url, transport):
    reports = []

    async def note(progress, *_):
        reports.append(progress)

    with open_http(url, member.token) if transport == "http" else member.open_stdio() as tools:
        arguments = {"sandbox": box, "command": "until [ -e /go ]; do sleep 0.1; done"}
        call = functools.partial(tools.client.call_tool, progress_callback=note)
        waiting = tools.portal.start_task_soon(call, "run_command", arguments)
        wait_until("progress is reported", lambda: reports)
        member.execute(box, "touch /go")
        assert not waiting.result().is_error
