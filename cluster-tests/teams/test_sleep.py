"""Sandboxes that sleep in the store."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from e2b import Sandbox
from hosts import wait_until

from conftest import COUNT, COUNTER, refused


def is_asleep(host, name):
    return "asleep_since_ms" in host.cli("sandbox show", name)


def test_sleeper_costs_nothing_and_wakes_once_with_its_memory(hosts, operator):
    sandbox = operator("sandbox create web root")["id"]
    hosts[0].exec("web", COUNTER)
    hosts[1].cli("sandbox sleep web")
    operator("turn list web")
    assert all(is_asleep(host, "web") and not host.list_pids() for host in hosts)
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


def test_gateway_wakes_a_sleeper(found, gateway):
    member = found()
    sandbox = Sandbox.create("root", 3600, api_key=member.token)
    sandbox.files.write("/tmp/note", "kept")
    member.client.get(sandbox.sandbox_id).sleep()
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
    assert read_free_bytes() == 3 << 30
