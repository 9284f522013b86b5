"""The client's reaction to hosts that hang, are cut off, full or old, against scripted hosts."""

import asyncio
import json
from collections import Counter
from contextlib import AsyncExitStack, suppress

import pytest

from tidepool import (
    AsyncClient,
    DeadSandboxError,
    MaskedError,
    TidepoolError,
    UnavailableError,
    __version__,
    watchdog,
)
from tidepool.adapters import masks
from tidepool.ports import PortForwarder
from tidepool.version import OLDEST_HOST

HANGS = None
SANDBOX = {"id": "a", "name": "a"}
UNAVAILABLE = 503, {"kind": "unavailable", "message": "no", "reason": "host_unavailable"}
NO_ROOM = 503, {"kind": "unavailable", "message": "full", "reason": "no_room"}
ABSENT = 404, {"kind": "not_found", "message": "absent"}


class ScriptedHost:
    """`answer` gives a status and a body for the last word of a path, or `HANGS`.

    With a `version`, the host itself tells that at `/healthz`.
    """

    def __init__(self, answer, version=__version__):
        self.version = version
        self.answer, self.asked, self.bodies, self.heads = answer, Counter(), [], []

    async def serve(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            if length := head.partition("content-length: ")[2].partition("\r")[0]:
                self.bodies.append(await reader.readexactly(int(length)))
            word = head.split()[1].partition("?")[0].rpartition("/")[2]
            self.asked[word] += 1
            self.heads.append(head)
            if word == "healthz" and self.version:
                writer.write(f"HTTP/1.0 200 X\r\ntidepool-version: {self.version}\r\n\r\n".encode())
                return writer.close()
            if asyncio.iscoroutine(answer := self.answer(word)):
                answer = await answer
            if answer is HANGS:
                await reader.read()
            else:
                status, body = answer
                text = f"{json.dumps(body)}\n"
                writer.write(f"HTTP/1.0 {status} X\r\nContent-Length: {len(text)}\r\n\r\n".encode())
                writer.write(text.encode())
        writer.close()


@pytest.fixture
async def connect(tmp_path, monkeypatch):
    for name, seconds in {"QUIET_TIME_S": 0.01, "PROBE_TIME_S": 0.3, "MIN_PATIENCE_S": 0}.items():
        monkeypatch.setattr(watchdog, name, seconds)
    async with AsyncExitStack() as stack:

        async def connect_to(*hosts, retry_for=200):
            paths = [str(tmp_path / str(number)) for number in range(len(hosts))]
            for host, path in zip(hosts, paths, strict=True):
                stack.callback((await asyncio.start_unix_server(host.serve, path)).close)
            return await stack.enter_async_context(AsyncClient(paths, retry_for=retry_for))

        yield connect_to


@pytest.mark.parametrize("readiness", [HANGS, UNAVAILABLE], ids=["hung", "cut-off"])
async def test_request_leaves_a_sick_host_for_a_working_one(connect, readiness):
    sick = ScriptedHost(lambda word: readiness if word == "readyz" else HANGS)
    client = await connect(sick, ScriptedHost(lambda _: (200, SANDBOX)))
    assert [(await client.get("a")).name for _ in range(2)] == ["a", "a"]
    assert sick.asked["a"] == 1


async def test_silence_of_the_only_host_ends_the_call(connect):
    host = ScriptedHost(lambda _: HANGS)
    with pytest.raises(UnavailableError, match="hangs"):
        await (await connect(host, retry_for=0.5)).get("a")
    assert host.asked["a"] == 1


@pytest.mark.parametrize(
    ("probes", "other_probes"),
    [
        pytest.param({"readyz": (200, "ok")}, (200, "ok"), id="healthy"),
        pytest.param({"readyz": UNAVAILABLE, "absent": ABSENT}, (200, "ok"), id="draining"),
        pytest.param({"readyz": UNAVAILABLE, "absent": UNAVAILABLE}, UNAVAILABLE, id="no-store"),
    ],
)
async def test_long_request_stays_unless_another_host_is_better(
    connect, monkeypatch, probes, other_probes
):
    monkeypatch.setattr(watchdog, "PROBE_TIME_S", 200)
    was_probed_often = asyncio.Event()

    async def answer(word):
        if host.asked["readyz"] > 2:
            was_probed_often.set()
        if word in probes:
            return probes[word]
        await was_probed_often.wait()
        return 200, SANDBOX

    host, other = ScriptedHost(answer), ScriptedHost(lambda _: other_probes)
    assert (await (await connect(host, other)).get("a")).name == "a"
    assert (host.asked["a"], other.asked["a"]) == (1, 0)


async def test_renewal_goes_to_the_next_host_before_any_probe(connect, monkeypatch):
    monkeypatch.setattr(watchdog, "QUIET_TIME_S", 1000)
    is_renewed = asyncio.Event()
    made = SANDBOX | {"lifetime": {"ttl_s": 1, "on_expiry": "remove", "renewed_ms": 0}}
    sick = ScriptedHost(lambda word: HANGS if word == "renew" else (200, made))
    client = await connect(sick, ScriptedHost(lambda _: is_renewed.set() or (200, made)))
    await client.create("image", ttl=1, on_expiry="remove")
    await is_renewed.wait()
    assert sick.asked["renew"] == 1


@pytest.mark.parametrize("wait", [0, 200])
async def test_forks_wait_for_room_or_name_its_lack(connect, wait):
    def answer(word):
        first, second = ({"sandbox": {"id": name, "name": name}} for name in ["f-1", "f-2"])
        if word == "forks":
            return 200, {"made": [second], "failed": [{"name": "f-1", "reason": "full"}]}
        if word == "fork":
            return (200, first) if host.asked[word] > 3 else NO_ROOM
        return 200, SANDBOX

    host = ScriptedHost(answer)
    parent = await (await connect(host, retry_for=0)).get("a")
    forking = parent.fork_many(2, name="f", checkpoint="@1", wait=wait)
    if wait:
        assert [fork.name for fork in await forking] == ["f-1", "f-2"]
    else:
        with pytest.raises(UnavailableError) as raised:
            await forking
        assert raised.value.reason == "no_room"
    assert host.asked["f-2"] == (0 if wait else 1), "a failure removes the other forks"


async def test_removal_by_labels_tells_of_a_command_that_was_cancelled_without_a_host(connect):
    def answer(word):
        if word != "exec":
            return 200, [SANDBOX | {"labels": {"run": "7"}}] if word == "sandboxes" else SANDBOX
        if host.asked[word] == 1:
            return 200, {"type": "started", "pid": 2, "resumed": False, "replayed": False}
        running.cancel()
        return HANGS

    host = ScriptedHost(answer)
    client = await connect(host)
    running = asyncio.create_task((await client.get("a")).exec("work"))
    await asyncio.wait([running])
    await client.remove_sandboxes(labels={"run": "7"})
    masking, removal = host.heads[-2:]
    assert masking.startswith("post /v1/sandboxes/a/mask") and b"changes_lost" in host.bodies[-1]
    assert removal.startswith("delete") and "tidepool-waited" in masking


@pytest.mark.parametrize("key", [None, "cleanup"])
async def test_removal_by_labels_spares_other_sandboxes_if_the_host_lists_all(connect, key):
    wanted = {"run": "7", "kind": "test"}
    listed = [
        {"id": "a", "name": "a", "labels": wanted | {"further": "1"}},
        {"id": "b", "name": "b", "labels": wanted | {"run": "8"}},
        {"id": "c", "name": "c", "labels": {"run": "7"}},
        {"id": "d", "name": "d"},
    ]
    host = ScriptedHost(lambda word: (200, listed if word == "sandboxes" else {}))
    client = await connect(host)
    assert [info.id for info in await client.list_sandboxes(labels=wanted)] == ["a"]
    assert [info.id for info in await client.remove_sandboxes(labels=wanted, key=key)] == ["a"]
    removals = [head.split()[1] for head in host.heads if head.startswith("delete")]
    assert removals == ["/v1/sandboxes/a?forget=true"]


async def test_tunnel_to_a_dead_sandbox_is_not_tried_again(connect):
    dead = 503, {"kind": "unavailable", "message": "stopped", "reason": "dead"}
    host = ScriptedHost(lambda word: dead if word == "80" else (200, SANDBOX))
    sandbox = await (await connect(host, retry_for=1)).get("a")
    with pytest.raises(DeadSandboxError):
        await PortForwarder(sandbox._api, sandbox.id, 80)._open_tunnel()
    assert host.asked["80"] == 1


class ListRecord:
    incidents = ()

    def load(self):
        return self.incidents

    def save(self, incidents):
        self.incidents = incidents


@pytest.mark.parametrize("error", [None, MaskedError])
async def test_mask_that_no_look_brings_counts_until_a_later_look_or_for_good_once_raised(
    connect, monkeypatch, error
):
    monkeypatch.setattr(masks, "LOOK_TIME_S", 1)
    info = dict(SANDBOX)
    client = await connect(ScriptedHost(lambda _: (200, info)))
    sandbox, record = await client.get("a"), ListRecord()
    keeper = masks.MaskKeeper(record, error)
    with pytest.raises(error or OSError):
        async with keeper.watch(sandbox):
            raise OSError
    assert [(one.kind, one.masked) for one in record.incidents] == [("mask_unknown", True)]
    monkeypatch.undo()
    info["mask"] = []
    await keeper.look(sandbox, may_raise=False)
    assert bool(record.incidents) == bool(error)


@pytest.mark.parametrize("readiness", [HANGS, (200, "ok")], ids=["hung", "healthy"])
async def test_cancelled_wait_is_lost_time_only_at_a_silent_host(connect, monkeypatch, readiness):
    monkeypatch.setattr(watchdog, "PROBE_TIME_S", 200)
    is_probed, probe = asyncio.Event(), watchdog.probe

    async def watch_probe(endpoint):
        # No further probe is under way at the time of the cancellation.
        monkeypatch.setattr(watchdog, "QUIET_TIME_S", 200)
        if readiness is not HANGS:
            asyncio.current_task().add_done_callback(lambda _: is_probed.set())
        return await probe(endpoint)

    def answer(word):
        if word == "readyz" and readiness is HANGS:
            is_probed.set()
        return (200, SANDBOX) if word == "a" else HANGS if word == "exec" else readiness

    host = ScriptedHost(answer)
    sandbox = await (await connect(host)).get("a")
    monkeypatch.setattr(watchdog, "probe", watch_probe)
    command = asyncio.create_task(sandbox.exec("true"))
    await is_probed.wait()
    while readiness is not HANGS and sandbox._api.watchdog._unanswered_since:
        await asyncio.sleep(0)
    command.cancel()
    await asyncio.wait([command])
    await sandbox.describe()
    described = [head for head in host.heads if head.startswith("get /v1/sandboxes/a ")]
    assert ("tidepool-waited" in described[-1]) == (readiness is HANGS)


async def test_wait_after_a_cancelled_wait_probes_at_once(connect, monkeypatch):
    monkeypatch.setattr(watchdog, "QUIET_TIME_S", 1000)
    is_asked = asyncio.Event()
    sick = ScriptedHost(lambda _: is_asked.set() or HANGS)
    client = await connect(sick, ScriptedHost(lambda _: (200, SANDBOX)))
    first = asyncio.create_task(client.get("a"))
    await is_asked.wait()
    first.cancel()
    await asyncio.wait([first])
    assert (await client.get("a")).name == "a"


async def test_host_with_a_slow_readiness_passes_by_its_store(connect, monkeypatch):
    monkeypatch.setattr(watchdog, "READINESS_TIME_S", 0.01)
    client = await connect(ScriptedHost(lambda word: HANGS if word == "readyz" else ABSENT))
    assert await watchdog.probe(client._api.endpoints[0])


@pytest.mark.parametrize("retry_for", [1, 200])
async def test_patient_client_counts_the_wait_of_a_refused_request(connect, retry_for):
    def answer(word):
        return UNAVAILABLE if (word, host.asked[word]) == ("rollback", 1) else (200, SANDBOX)

    host = ScriptedHost(answer)
    sandbox = await (await connect(host, retry_for=retry_for)).get("a")
    await sandbox._api.call("POST", "sandboxes/a/rollback")
    refused, repeated = (head for head in host.heads if "rollback" in head)
    assert ("tidepool-counts-waits" in refused) == (retry_for == 200)
    assert "tidepool-waited" in repeated


def script_document(document):
    """Scripts a host whose responses have no version."""
    return ScriptedHost(lambda word: document if word == "openapi.json" else (200, SANDBOX), None)


@pytest.mark.parametrize(
    ("document", "named"),
    [((200, {"info": {"version": "0.7.0"}}), "0.7.0"), (ABSENT, "an older release")],
)
async def test_old_host_is_refused_before_it_gets_a_request(connect, document, named):
    host = script_document(document)
    with pytest.raises(TidepoolError, match=f"runs {named}, .* needs 0.8 or newer; upgrade"):
        await (await connect(host)).create("image", egress={})
    assert host.asked.keys() <= {"healthz", "openapi.json", "readyz"}


@pytest.mark.parametrize("version", [None, __version__, "0.10.0"])
async def test_host_is_asked_for_its_version_once_and_gets_the_clients(connect, version):
    host = script_document((200, {"info": {"version": "0.8.0"}}))
    host.version = version
    client = await connect(host)
    assert [(await client.get("a")).name for _ in range(2)] == ["a", "a"]
    assert (host.asked["healthz"], host.asked["openapi.json"]) == (1, 0 if version else 1)
    assert all(f"tidepool-version: {__version__}\r" in head for head in host.heads)


@pytest.mark.parametrize("answer", [HANGS, UNAVAILABLE], ids=["hung", "cut-off"])
async def test_host_that_cannot_tell_its_version_gets_no_request(connect, answer):
    sick = ScriptedHost(lambda _: answer, None)
    client = await connect(sick, ScriptedHost(lambda _: (200, SANDBOX)))
    assert (await client.get("a")).name == "a"
    assert not sick.asked["a"]


def test_oldest_host_is_of_the_release_before_this_one():
    major, minor = OLDEST_HOST
    assert __version__.startswith(f"{major}.{minor + 1}.")
