"""Each death of a host takes seconds, so one test covers several kinds of call."""

import asyncio
import hashlib
import os
import signal

import pytest
from cluster import HOSTS, IMAGE, SOCKETS, find_daemon, kill_host, long
from counter import PORT, ask_counter, start_counter

from tidepool import AsyncClient, ConflictError, FileEvent, Output, UnavailableError
from tidepool.output import collect_result

WAIT = "echo waiting; until [ -e go ]; do sleep 0.1; done"


@pytest.fixture(autouse=True)
def keep_order_of_hosts(monkeypatch):
    """These tests choose the host that gets a request."""
    monkeypatch.setattr("tidepool.hosts.spread", list)


async def order_hosts(sandbox, addresses, own_first):
    """Sorts addresses by whether their host runs the sandbox."""
    host, is_own = (await sandbox.describe()).host, {}
    for address in addresses:
        async with AsyncClient(address, retry_for=0) as client:
            try:
                hosts = await client._api.call("GET", "hosts")
            except UnavailableError:
                continue
        is_own[address] = any(known["is_this"] and known["name"] == host for known in hosts)
    assert any(is_own.values())
    return sorted(addresses, key=lambda address: is_own.get(address) != own_first)


async def begin_command(sandbox, script, **options):
    """Returns a task with the result, once the command has printed something."""
    has_printed = asyncio.Event()

    async def read_events():
        async for event in sandbox.stream(script, **options):
            if isinstance(event, Output):
                has_printed.set()
            yield event

    result = asyncio.create_task(collect_result(read_events(), None))
    result.add_done_callback(lambda _: has_printed.set())
    await has_printed.wait()
    return result


async def test_hung_host_costs_only_a_pause(async_client):
    async with await async_client.create(IMAGE, host="host-1") as created:
        async with AsyncClient(HOSTS, retry_for=60) as client:
            sandbox = await client.get(created.id)
            daemon = find_daemon(SOCKETS[0])
            os.kill(daemon, signal.SIGSTOP)
            try:
                assert (await sandbox.exec("echo 1 >>/log; cat /log")).text == "1\n"
            finally:
                os.kill(daemon, signal.SIGCONT)


@pytest.mark.parametrize(
    ("addresses", "own_first"),
    [
        pytest.param(HOSTS, True, id="its-host"),
        pytest.param(HOSTS, False, id="another-host", marks=long),
        pytest.param(SOCKETS, True, id="its-socket", marks=long),
    ],
)
async def test_host_killed_during_calls_runs_each_once(async_client, addresses, own_first):
    data = os.urandom(4_000_000)
    created = await async_client.create(IMAGE, cwd="/code")
    ordered = await order_hosts(created, addresses, own_first)
    async with AsyncClient(ordered) as client, await client.get(created.id) as sandbox:
        resumed = await begin_command(sandbox, f"echo 1 >>a; {WAIT}; cat a")
        # This start takes a checkpoint. The input after it is lost, and so is the next command.
        script = f"head -c 2500000 >b; {WAIT}; cat b - | sha256sum"
        fed = await begin_command(sandbox, script, input=data)
        anew = await begin_command(sandbox, f"echo 1 >>c; {WAIT}; cat c")
        changed = await begin_command(sandbox, f"date +%s%N | tee d; {WAIT}")
        await asyncio.to_thread(kill_host, sandbox)
        await sandbox.files.write("go", data)
        assert (await changed).output_changed and not (await anew).output_changed
        assert (await changed).stdout == await sandbox.files.read("d") + b"waiting\n"
        assert (await resumed).text == (await anew).text == "waiting\n1\n"
        assert (await fed).text == f"waiting\n{hashlib.sha256(data).hexdigest()}  -\n"
        assert await sandbox.files.read("go") == data


def test_host_killed_between_calls_keeps_files_processes_ports_and_watches(client, sandbox):
    earlier = client.get(sandbox.id)
    sandbox.take_over()
    start_counter(sandbox)
    host = sandbox.describe().host
    command = sandbox.start("read a; read b; echo $a $b", stdin=True)
    command.send("before\n")
    with sandbox.forward_port(PORT) as port, sandbox.files.watch(".") as events:
        assert ask_counter(port) == b"1"
        sandbox.files.write("/kept", "text")
        kill_host(sandbox)
        assert ask_counter(port) == b"2"
        assert next(events).kind == "lost"
        sandbox.files.move("/kept", "moved")
        assert FileEvent("moved", "created") in events
    command.send("after\n")
    assert command.wait().text == "before after\n"
    assert sandbox.files.read("moved") == b"text"
    assert sandbox.describe().host != host
    with pytest.raises(ConflictError, match="has taken"):
        earlier.exec("true")


@long
def test_host_killed_during_a_download_gives_the_whole_file(sandbox, monkeypatch):
    digest = sandbox.exec("seq 8000000 | tee large | sha256sum").text[:64]

    def kill_at_first_chunk(*_):
        monkeypatch.undo()
        kill_host(sandbox)

    monkeypatch.setattr("tidepool.files.check_size", kill_at_first_chunk)
    assert hashlib.sha256(sandbox.files.read("large")).hexdigest() == digest
