"""Every offered call of the Python SDK. `box()` is the sandbox, perhaps just killed."""

import asyncio
import io
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import e2b
import httpx
import pytest
from e2b import AsyncSandbox, FileType, PtySize, Sandbox, SandboxQuery, SandboxState
from launcher import wait_until

# A number that lives only in the memory of a process.
COUNTER = "mkfifo ask tell; while read <ask; do echo $((++n)) >tell; done"
TRACED = """import ctypes, os, time
if not os.fork(): ctypes.CDLL(None).ptrace(0, 0, 0, 0); open("traced", "w")
time.sleep(1000)"""
ECHO_HEADERS = """from http.server import *
class Echo(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers(); self.wfile.write(bytes(self.headers))
HTTPServer(("", 8080), Echo).serve_forever()"""


def count(sandbox):
    ask = "until [ -p tell ]; do sleep 0.1; done; echo >ask; cat tell"
    return int(sandbox.commands.run(ask).stdout)


def start(sandbox, command, **options):
    handle = sandbox.commands.run(command, background=True, timeout=0, **options)
    handle.disconnect()
    return handle.pid


def test_commands_give_output_and_status_once(create):
    box = create(envs={"A": "sandbox", "B": "sandbox"})
    done = box().commands.run("echo $A $B $PWD; echo é >&2; echo x >>log", envs={"B": "own"})
    assert (done.stdout, done.stderr) == ("sandbox own /home/user\n", "é\n")
    assert box().commands.run("id -un; pwd", user="nobody", cwd="/tmp").stdout == "nobody\n/tmp\n"
    with pytest.raises(e2b.CommandExitException) as failed:
        box().commands.run("cat log; exit 3")
    assert (failed.value.exit_code, failed.value.stdout) == (3, "x\n")
    pieces = []
    box().commands.run("seq 500000", on_stdout=pieces.append)
    assert "".join(pieces).split() == [str(n) for n in range(1, 500001)]
    with pytest.raises(e2b.TimeoutException):
        box().commands.run("sleep 1000", timeout=1)
    with pytest.raises(e2b.InvalidArgumentException):
        box().commands.run("true", cwd="/absent")


def test_background_command_keeps_its_pid_and_input(box):
    pid = start(box(), "sort", stdin=True, envs={"A": "1"}, cwd="/tmp")
    [listed] = box().commands.list()
    assert (listed.pid, listed.args[-1]) == (pid, "sort")
    assert (listed.envs, listed.cwd) == ({"A": "1"}, "/tmp")
    box().commands.send_stdin(pid, "c\n")
    box().commands.stream_input(pid, [b"b\n", b"a\n"])
    readers = [box().commands.connect(pid), box.streaming().commands.connect(pid)]
    box.streaming().commands.close_stdin(pid)
    assert [reader.wait().stdout for reader in readers] == ["a\nb\nc\n"] * 2


def test_killed_command_stays_dead(box):
    pid = start(box(), "sleep 1000")
    assert box().commands.kill(pid)
    assert box().commands.list() == []
    assert not box().commands.kill(pid)
    with pytest.raises(e2b.NotFoundException):
        box.sandbox.commands.connect(pid)


def test_input_and_kill_work_beside_a_process_that_cannot_be_saved(sandbox):
    start(sandbox, f"python3 -c '{TRACED}'")
    sandbox.commands.run("until [ -e traced ]; do sleep 0.02; done")
    reader = sandbox.commands.run("cat >got", background=True, stdin=True)
    sandbox.commands.send_stdin(reader.pid, "once\n")
    wait_until("the input arrives", lambda: sandbox.files.read("got") == "once\n")
    assert reader.kill()


@pytest.mark.parametrize("create", ["killed"], indirect=True)
def test_metadata_tells_of_lost_processes(create):
    label = {"episode": str(time.time())}
    box = create(metadata=label)
    sandbox = box.sandbox
    start(sandbox, f"python3 -c '{TRACED}'")
    sandbox.commands.run("until [ -e traced ]; do sleep 0.02; done")
    assert "processes_lost" not in str(sandbox.get_info().metadata)
    box.streaming().commands.run("true")
    [listed] = Sandbox.list(SandboxQuery(metadata=label)).next_items()
    for info in [sandbox.get_info(), listed]:
        incidents = json.loads(info.metadata["tidepool.incidents"])
        assert [one["kind"] for one in incidents if one["masked"]] == ["processes_lost"]
    sandbox.kill()
    argv = ["tidepool", "--json", "events", "--kind=sandbox.removed"]
    page = json.loads(subprocess.check_output([*argv, f"--label=episode={label['episode']}"]))
    assert [event["details"]["masked"] for event in page["events"]] == ["true"]


def test_commands_run_once_while_kills_come_at_any_moment(box):
    def kill_often():
        for tenths in range(8):
            time.sleep(0.5 + tenths / 10)
            box.streaming()

    # With a busy process, most of each call is its dump.
    start(box.sandbox, "while sleep 0.01; do :; done")
    with ThreadPoolExecutor() as pool:
        killer, calls = pool.submit(kill_often), 0
        while not killer.done():
            box.sandbox.commands.run("printf x >>log")
            calls += 1
        killer.result()
    assert box.sandbox.files.read("log") == "x" * calls


def test_command_whose_output_nobody_reads_can_be_killed(sandbox):
    handle = sandbox.commands.run("yes", background=True, timeout=0)
    sandbox.commands.run("sleep 1")
    assert handle.kill() and sandbox.commands.list() == []


def test_terminal_keeps_its_shell_and_size(box):
    terminal = box().pty.create(PtySize(rows=24, cols=80), timeout=0)
    terminal.disconnect()
    box().pty.send_stdin(terminal.pid, b"n=6")
    box().pty.send_stdin(terminal.pid, b"\n")
    box().pty.resize(terminal.pid, PtySize(rows=30, cols=100))
    terminal, screen = box().pty.connect(terminal.pid), bytearray()
    box.streaming().pty.stream_input(terminal.pid, [b"echo $((n*7)) ", b"$(stty size); exit\n"])
    terminal.wait(on_pty=screen.extend)
    assert b"42 30 100" in screen
    other = box.sandbox.pty.create(PtySize(rows=24, cols=80))
    assert box().pty.kill(other.pid)


def test_stream_through_another_host_outlasts_the_sandboxs_host(box):
    def ask(*command):
        return json.loads(subprocess.check_output(["tidepool", "--json", *command]))

    # The first host loses the sandbox, comes back, and is the gateway.
    name = ask("sandbox", "show", box.id)["host"]
    [addr] = [host["addr"] for host in ask("host", "list") if host["name"] == name]
    box.suffer("kill-host").commands.run("true")
    box.suffer("revive-host")
    sandbox = Sandbox.connect(box.id, sandbox_url=f"http://{addr.split(':')[0]}:3000")
    handle = sandbox.commands.run("echo a; head -1; echo c", background=True, stdin=True, timeout=0)
    box.suffer("kill-host")
    handle.send_stdin("b\n")
    assert handle.wait().stdout == "a\nb\nc\n"


def test_files_keep_their_contents(box):
    large = os.urandom(10 << 20)
    assert box().files.write("new dir/é.txt", "text").path == "/home/user/new dir/é.txt"
    box().files.write_files([{"path": "/a/1", "data": b"\0\xff"}, {"path": "/a/2", "data": ""}])
    box().files.write("packed", "z" * 100_000, gzip=True)
    assert box().files.read("~/new dir/é.txt") == "text"
    assert box().files.read("/a/1", format="bytes") == b"\0\xff"
    assert box.sandbox.files.read("/a/2") == ""
    assert box.sandbox.files.read("packed", gzip=True) == "z" * 100_000
    box().files.write("large", io.BytesIO(large))
    assert b"".join(box().files.read("large", format="stream")) == large


def test_entries_are_made_moved_and_removed(box):
    assert box().files.make_dir("d/e")
    assert not box().files.make_dir("d/e")
    box.sandbox.commands.run("printf abc >d/e/f; chmod 640 d/e/f; ln -s e d/link")
    assert box().files.rename("d/e/f", "d/e/g").name == "g"
    info = box().files.get_info("d/e/g")
    assert (info.size, info.mode, info.permissions, info.owner) == (3, 0o640, "-rw-r-----", "root")
    listed = [(entry.name, entry.type) for entry in box().files.list("d", depth=2)]
    assert listed == [("e", FileType.DIR), ("g", FileType.FILE), ("link", FileType.SYMLINK)]
    box().files.remove("d")
    assert not box().files.exists("d")


def test_signed_urls_give_access_to_one_file(box):
    httpx.post(box().upload_url("f"), files={"file": b"signed"}, timeout=120).raise_for_status()
    url = box().download_url("f", use_signature_expiration=600)
    assert httpx.get(url, timeout=120).text == "signed"
    assert httpx.post(url, content=b"", timeout=120).status_code == 401
    assert httpx.get(url.replace("path=f", "path=g"), timeout=120).status_code == 401
    expired = box.sandbox.download_url("f", use_signature_expiration=-9)
    assert httpx.get(expired, timeout=120).status_code == 401


def test_watcher_reports_each_change_once(box):
    def take_events():
        box()
        return [(event.name, event.type.value) for event in watcher.get_new_events()]

    box.sandbox.files.make_dir("d/e")
    watcher = box().files.watch_dir("d", recursive=True)
    assert take_events() == []
    box().files.write("d/e/f", "x")
    box().files.rename("d/e/f", "d/g")
    events = take_events()
    of_write = [("e/f", "create"), ("e/f", "chmod"), ("e/f", "write")]
    assert events == [*of_write, ("e/f", "rename"), ("g", "create")]
    box().commands.run("chmod 600 d/g; rm d/g")
    assert take_events() == [("g", "chmod"), ("g", "remove")]
    watcher.stop()


def test_async_sandbox_streams_events(box):
    async def watch():
        sandbox, events = await AsyncSandbox.connect(box.id), asyncio.Queue()
        watcher = await sandbox.files.watch_dir("/tmp", events.put_nowait)
        await sandbox.files.make_dir("/tmp/before")
        names = {(await asyncio.wait_for(events.get(), 120)).name}
        box.streaming()
        await asyncio.gather(*(sandbox.commands.run(f"mkdir /tmp/{name}") for name in "abc"))
        while len(names) < 4:
            names.add((await asyncio.wait_for(events.get(), 120)).name)
        await watcher.stop()
        return sorted(names)

    assert asyncio.run(watch()) == ["a", "b", "before", "c"]


def test_pause_fork_and_snapshot_keep_memory(box, create):
    pid = start(box.sandbox, COUNTER)
    assert count(box()) == 1
    assert box().pause()
    assert not box.sandbox.pause() and not box.sandbox.is_running()
    assert box().get_info().state == SandboxState.PAUSED
    assert count(box().connect(timeout=3600)) == 2
    forks = box().fork(count=2)
    assert forks[0].sandbox_id[:12] != forks[1].sandbox_id[:12]
    for fork in forks:
        with fork:
            assert count(fork) == 3 and fork.commands.kill(pid)
    snapshot = box().create_snapshot(name="two")
    assert box().list_snapshots().next_items() == [snapshot]
    assert count(box.sandbox) == 3
    assert box().kill() and not box.sandbox.kill()
    copies = [create(snapshot.snapshot_id), create("two")]
    assert Sandbox.delete_snapshot(snapshot.snapshot_id)
    assert not Sandbox.delete_snapshot(snapshot.snapshot_id)
    assert [count(copy()) for copy in copies] == [3, 3]


def test_timeout_kills_or_pauses(box, create):
    sleeper = create(lifecycle={"on_timeout": "pause", "auto_resume": True})
    start(sleeper.sandbox, COUNTER)
    assert count(sleeper.sandbox) == 1
    for victim in box, sleeper:
        victim().set_timeout(1)
        victim()
    wait_until("one is killed", lambda: not box.sandbox.is_running())
    with pytest.raises(e2b.SandboxNotFoundException):
        box.sandbox.connect()
    wait_until("the other is paused", lambda: sleeper.sandbox.get_info().state == SandboxState.PAUSED)
    assert count(sleeper()) == 2


def test_sandboxes_are_shown_listed_and_measured(create):
    label = {"run & name": f"50% {time.time()}"}
    old, box = create(metadata=label), create(metadata=label, memory_mb=256)
    info = box().get_info()
    # The death of its host has added this key.
    if box.has_faults:
        info.metadata.pop("tidepool.incidents", None)
    assert (info.template_id, info.metadata, info.memory_mb) == ("small", label, 256)
    assert info.end_at - info.started_at >= timedelta(hours=1)
    pages = box().list(SandboxQuery(metadata=label), limit=1)
    assert [pages.next_items()[0].sandbox_id for _ in range(2)] == [box.id, old.id]
    assert not pages.has_next
    newer = Sandbox.list(SandboxQuery(metadata=label, started_after=info.started_at))
    assert [found.sandbox_id for found in newer.next_items()] == [box.id]
    box.sandbox.commands.run("seq 200000 >numbers")
    [sample] = box().get_metrics()
    assert 0 < sample.mem_used < sample.mem_total == 256 << 20 and sample.disk_used > 1 << 20
    url = f"{os.environ['E2B_API_URL']}/v2/sandboxes/{box().sandbox_id}/logs?search=numbers"
    log = httpx.get(url, headers={"X-API-Key": os.environ["E2B_API_KEY"]}, timeout=120)
    [entry] = log.json()["logs"]
    assert json.loads(entry["line"])["level"] == "info"


def test_server_answers_at_its_host_name(box):
    def fetch(sandbox):
        headers = {"Host": sandbox.get_host(8080)}
        return httpx.get(os.environ["E2B_SANDBOX_URL"] + "/page", headers=headers, timeout=120)

    assert fetch(box.sandbox).status_code == 502
    start(box.sandbox, "python3 -m http.server 8080")
    wait_until("the server listens", lambda: fetch(box.sandbox).status_code == 404)
    box.sandbox.files.write("page", "hello")
    assert fetch(box()).text == "hello"


def test_server_gets_the_usual_case_of_header_names(sandbox):
    def fetch():
        headers = {"Host": sandbox.get_host(8080), "X-Api-Key": "1"}
        return httpx.get(os.environ["E2B_SANDBOX_URL"], headers=headers, timeout=120)

    start(sandbox, f"python3 -c '{ECHO_HEADERS}'")
    wait_until("the server listens", lambda: fetch().status_code == 200)
    assert {"Host:", "X-Api-Key:"} <= set(fetch().text.split())


def test_creation_with_the_same_key_makes_one_sandbox():
    with ThreadPoolExecutor() as pool:
        made = list(pool.map(lambda _: Sandbox.create("small", idempotency_key="k"), range(3)))
    assert [sandbox.kill() for sandbox in made] == [True, False, False]
