"""Creations, forks and restores: their keys, their cancellation, and what they report."""

import asyncio
import logging

import pytest
from cluster import IMAGE

from tidepool import AsyncClient, ConflictError, InvalidError, NotFoundError, TidepoolError
from tidepool.api import Api

TRACER = """python3 -Sc 'import ctypes, os, time
if child := os.fork(): ctypes.CDLL(None).ptrace(16, child, 0, 0); open("attached", "w")
time.sleep(999)' >/dev/null 2>&1 & until [ -e attached ]; do sleep 0.05; done"""


def test_key_finds_the_same_sandbox_and_forks_and_refuses_another_request(client):
    with client.create(IMAGE, cwd="/code", key="episode-1") as parent:
        start = parent.exec("echo 1 >>log", key="step")
        assert client.create(IMAGE, cwd="/code", key="episode-1").id == parent.id
        again = parent.exec("echo 1 >>log", key="step")
        assert again == start and again.replayed and not start.replayed
        assert (again.turn.key, again.turn.turn) == ("step", parent.describe().turn)
        with pytest.raises(ConflictError):
            client.create(IMAGE, cwd="/other", key="episode-1")

        later = parent.exec("echo 2 >>log").checkpoint
        with parent.fork(checkpoint=start.checkpoint, key="rollout") as fork:
            assert parent.fork(checkpoint=start.checkpoint, key="rollout").id == fork.id
            with pytest.raises(ConflictError):
                parent.fork(checkpoint=later, key="rollout")
        with pytest.raises(InvalidError):
            parent.fork_many(2, key="group")
        groups = [parent.fork_many(2, checkpoint=later, key="group", names=["z"]) for _ in range(2)]
        with groups[0][0] as first, groups[0][1] as second:
            assert [fork.id for fork in groups[1]] == [first.id, second.id] and first.name == "z"
            with pytest.raises(ConflictError):
                parent.fork_many(3, checkpoint=later, key="group", names=["z"])
            with pytest.raises(NotFoundError):
                client.get(second.name.removesuffix("2") + "3")
        with pytest.raises(TypeError):
            parent.exec("true", key=0)

        parent.rollback(start.checkpoint, key="reset")
        parent.exec("echo 3 >>log")
        parent.rollback(start.checkpoint, key="reset")
        assert parent.files.read("log") == b"1\n3\n"


def test_loss_of_processes_is_reported_or_forbidden(client, sandbox, caplog):
    step = sandbox.exec(TRACER)
    assert "traced" in sandbox.describe().lacks_processes
    with caplog.at_level(logging.WARNING), sandbox.fork(checkpoint=step.checkpoint) as fork:
        assert "traced" in fork.last_restore.processes_lost and "traced" in caplog.text
        assert fork.last_restore.processes_restored == 0
    with client.create(IMAGE, require_processes=True, if_unrestorable="wait") as strict:
        with pytest.raises(TidepoolError, match="traced"):
            strict.exec(TRACER)


def test_own_size_needs_cpus_and_shows_them(client):
    with pytest.raises(InvalidError, match="add --cpus"):
        client.create(IMAGE, own_size=True)
    with client.create(IMAGE, own_size=True, cpus=2.5) as sized, sized.fork(cpus=5) as fork:
        assert fork.describe().own_size
        assert [own.exec("nproc").text for own in (sized, fork)] == ["3\n", "5\n"]


def test_options_of_forks_and_restores_take_effect(sandbox):
    sandbox.start("sleep 999")
    with sandbox.fork(stopped=True, cpus=0.5) as fork:
        assert fork.describe().needs_restore
        fork.restore()
        assert fork.last_restore.processes_restored > 0
        assert fork.describe().limits["cpu_millis"] == 500
        with pytest.raises(ConflictError):
            fork.restore(files_only=True)
        fork.restore(files_only=True, force=True)
        assert fork.list_commands() == []


async def cancel_after(route, work, monkeypatch):
    """Cancels the work at the moment at which a host has answered a request for the route."""
    call = Api.call

    async def call_and_cancel(self, method, path, **options):
        result = await call(self, method, path, **options)
        if path.endswith(route):
            task.cancel()
            await asyncio.wait([task])
        return result

    with monkeypatch.context() as patch:
        patch.setattr(Api, "call", call_and_cancel)
        task = asyncio.create_task(work)
        with pytest.raises(asyncio.CancelledError):
            await task


async def test_cancelled_calls_leave_only_the_sandbox_that_has_a_key(async_client, monkeypatch):
    options = {"cwd": "/code", "ttl": 600, "labels": {"test": "cancelled"}}
    async with AsyncClient() as client:
        for more in [{}, {"wait": 60}, {"key": "kept", "name": "kept"}]:
            await cancel_after("sandboxes", client.create(IMAGE, **options, **more), monkeypatch)
        await client._api.orphans.close()
        assert not client._renewer._tasks
        kept = await client.get("kept")
        await cancel_after("fork", kept.fork(), monkeypatch)
        await cancel_after("forks", kept.fork_many(2), monkeypatch)
    left = await async_client.remove_sandboxes(labels=options["labels"])
    assert [info.name for info in left] == ["kept"]
