"""Behaviour that programs know from E2B's own server, and what it costs in turns."""

import json
import os
import subprocess
import time
from datetime import UTC, datetime, timedelta

import e2b
import httpx
import pytest
from e2b import PtySize, Sandbox, SandboxState

from conftest import Victim
from launcher import wait_until

URL = os.environ["E2B_SANDBOX_URL"]
BOOT_ID = "/proc/sys/kernel/random/boot_id"
# Counts its requests in memory, and tells the count in chunks, with a length, or in a header.
COUNTING_SERVER = r"""
import itertools, os, socket
server = socket.create_server(("127.0.0.1", 49999))
forms = {
    b"/chunks": b"200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n%d\r\n0\r\n\r\n",
    b"/length": b"200 OK\r\nContent-Length: 1\r\n\r\n%d",
    b"/empty": b"204 OK\r\nCount: %d\r\n\r\n",
}
for n in itertools.count(1) if os.fork() == 0 else []:
    with server.accept()[0] as peer:
        peer.sendall(b"HTTP/1.1 " + forms[peer.recv(4096).split()[1]] % n)
"""
ASK_ENVD = r"""exec 3<>/dev/tcp/127.0.0.1/49983
printf 'GET /envs HTTP/1.1\r\nHost: localhost\r\nX-Access-Token: %s\r\n\r\n' "$TOKEN" >&3
tail -1 <&3"""


def list_turns(sandbox):
    command = ["tidepool", "--json", "turn", "list", sandbox.sandbox_id]
    return json.loads(subprocess.check_output(command))


def kill(sandbox):
    return Victim(sandbox, has_faults=True).streaming()


def test_command_lasts_until_its_output_closes_or_its_time_is_over(sandbox):
    run = sandbox.commands.run
    late = "(while kill -0 $$; do sleep 0.01; done 2>&-; echo late) & echo early"
    assert run(late).stdout == "early\nlate\n"
    assert run("exec > >(cat); echo ${TIDEPOOL_JOB_END-unset}").stdout == "unset\n"
    with pytest.raises(e2b.TimeoutException):
        run("sleep 1000 & echo $! >child; echo $$ >first; wait", timeout=3)
    wait_until("no command is listed", lambda: sandbox.commands.list() == [])
    assert run("kill $(cat child) && ! kill -0 $(cat first)").exit_code == 0
    holder = run("sleep 1000 & exit 7", background=True, timeout=0)
    wait_until("the holder ends", lambda: not sandbox.files.exists(f"/proc/{holder.pid}"))
    assert [listed.pid for listed in kill(sandbox).commands.list()] == [holder.pid]
    assert holder.kill()
    with pytest.raises(e2b.CommandExitException) as ended:
        holder.wait()
    assert ended.value.exit_code == 7


def test_response_of_a_durable_port_outlasts_the_sandbox(sandbox):
    def ask(path):
        headers = {"Host": kill(sandbox).get_host(49999)}
        response = httpx.post(f"{URL}/{path}", headers=headers, timeout=120)
        return response.text or response.headers["Count"]

    sandbox.files.write("server.py", COUNTING_SERVER)
    sandbox.commands.run("python3 server.py >/dev/null 2>&1")
    assert [ask(path) for path in ("chunks", "length", "empty", "chunks")] == list("1234")


def test_envd_inside_tells_each_fork_its_own_variables():
    def ask(sandbox, token):
        return json.loads(sandbox.commands.run(ASK_ENVD, envs={"TOKEN": token}).stdout)

    with Sandbox.create("small", envs={"A": "1", "B": "1"}) as parent:
        parent.commands.run("sleep 1000 >/dev/null 2>&1 &")
        snapshot = parent.create_snapshot().snapshot_id
    with Sandbox.create(snapshot, envs={"B": "2"}) as fork:
        assert Sandbox.delete_snapshot(snapshot)
        of_e2b = {"E2B_SANDBOX": "true", "E2B_SANDBOX_ID": fork.sandbox_id}
        expected = {"A": "1", "B": "2", "E2B_TEMPLATE_ID": snapshot} | of_e2b
        assert ask(kill(fork), fork._envd_access_token) == expected
        assert ask(fork, parent._envd_access_token)["code"] == 401


def test_upload_is_one_turn_and_gives_files_to_their_user(sandbox):
    before = len(list_turns(sandbox))
    files = [{"path": f"/etc/new/{n}", "data": str(n)} for n in range(20)]
    sandbox.files.write_files(files, user="nobody", metadata={"kind": "number"})
    assert len(list_turns(sandbox)) == before + 1
    listed = kill(sandbox).files.list("/etc/new")
    assert [(e.owner, e.metadata) for e in listed] == [("nobody", {"kind": "number"})] * 20
    assert sandbox.files.get_info("/etc/new").owner == "nobody"
    watcher = sandbox.files.watch_dir("/etc/new", include_entry=True)
    assert sandbox.files.write("/etc/new/0", "longer").metadata is None
    assert watcher.get_new_events()[-1].entry.size == 6
    sandbox.commands.run("ln -s ../etc/new/0 /tmp/link")
    assert sandbox.files.get_info("/tmp/link").symlink_target == "/etc/new/0"
    with pytest.raises(e2b.InvalidArgumentException):
        sandbox.files.write_files([{"path": "first", "data": "1"}, {"path": "/etc", "data": ""}])
    assert sandbox.files.read("first") == "1"


def test_keys_in_a_terminal_take_no_turn_and_outlast_a_restore(sandbox):
    terminal = sandbox.pty.create(PtySize(rows=24, cols=80), timeout=0)
    terminal.disconnect()
    before = len(list_turns(sandbox))
    for key in b">ab":
        sandbox.pty.send_stdin(terminal.pid, bytes([key]))
    assert not [turn for turn in list_turns(sandbox)[before:] if turn["command"] != "(interval)"]
    kill(sandbox).pty.send_stdin(terminal.pid, b"c")
    kill(sandbox).pty.send_stdin(terminal.pid, b"d\n")
    wait_until("the file appears", lambda: sandbox.files.exists("abcd"))


def test_output_that_changes_after_a_restore_begins_again_and_is_flagged(sandbox):
    script = "until [ -e go ]; do date +%s%N; sleep 0.1; done | tee times"
    handle = sandbox.commands.run(script, background=True)
    saved_ns, is_killed = time.time_ns(), False
    for stdout, _, _ in handle:
        if not is_killed and int(stdout.split()[-1]) > saved_ns:
            kill(sandbox).files.write("go", "")
            is_killed = True
    result, times = handle.wait(), sandbox.files.read("times")
    assert result.exit_code == 0 and result.error.startswith("output_changed")
    assert result.stdout.endswith(f"\n{times}") and "stdout so far is void" in result.stderr


def test_signed_url_serves_a_browser(sandbox):
    sandbox.files.write("é.json", "0123456789")
    url = sandbox.download_url("é.json")

    def fetch(**headers):
        return httpx.get(url, headers=headers, timeout=120)

    whole = fetch()
    told = [whole.headers[name] for name in ("Content-Type", "Content-Length")]
    assert told == ["application/json", "10"]
    assert whole.headers["Access-Control-Allow-Origin"] == "*"
    for asked, text in ("2-4", "234"), ("-2", "89"), ("8-99", "89"), ("-99", "0123456789"):
        part = fetch(Range=f"bytes={asked}")
        assert (part.status_code, part.text) == (206, text)
    assert fetch(Range="bytes=2-4").headers["Content-Range"] == "bytes 2-4/10"
    assert fetch(Range="bytes=10-").status_code == 416
    assert fetch(**{"If-Modified-Since": whole.headers["Last-Modified"]}).status_code == 304
    asking = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "a,b"}
    assert httpx.options(url, headers=asking).headers["Access-Control-Allow-Headers"] == "a,b"


def test_pause_without_memory_keeps_files_and_boots_anew(sandbox):
    boot_id = sandbox.files.read(BOOT_ID)
    sandbox.commands.run("echo kept >file; exec sleep 1000", background=True, timeout=0)
    assert kill(sandbox).commands.run(f"cat {BOOT_ID}").stdout == boot_id
    assert sandbox.pause(mode="filesystem")
    assert sandbox.connect().commands.list() == []
    assert sandbox.files.read("file") == "kept\n"
    assert sandbox.commands.run(f"cat {BOOT_ID}").stdout not in (boot_id, "")


def test_automatic_resume_keeps_the_timeout_and_the_cpus():
    lifecycle = {"on_timeout": "pause", "auto_resume": True}
    with Sandbox.create("small:latest", 7200, lifecycle=lifecycle, cpu_count=1) as sandbox:
        sandbox.pause()
        assert sandbox.is_running()
        info = sandbox.get_info()
        assert (info.state, info.cpu_count) == (SandboxState.RUNNING, 1)
        assert info.end_at > datetime.now(UTC) + timedelta(hours=1)


def test_snapshot_replaces_the_one_of_its_name(sandbox):
    first = sandbox.create_snapshot(name="again")
    sandbox.files.write("file", "second")
    assert sandbox.create_snapshot(name="again") == first
    assert Sandbox.list_snapshots(name="again").next_items() == [first]
    with Sandbox.create(first.snapshot_id) as made:
        assert made.files.read("file") == "second"
    assert [Sandbox.delete_snapshot("again") for _ in range(2)] == [True, False]
