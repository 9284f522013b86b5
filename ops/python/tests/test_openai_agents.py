import asyncio
import io
import json
from pathlib import Path

import openai_agent
import pytest
from agents import RunConfig, Runner, UserError
from agents.sandbox import SandboxAgent, SandboxRunConfig, errors
from agents.sandbox.snapshot import LocalSnapshotSpec
from agents.testing import ScriptedModel, assistant_message, function_call
from cluster import IMAGE
from counter import PORT, ask_counter, start_counter
from masking import REASON, mask_sandbox

from tidepool.adapters.openai_agents import TidepoolOptions, TidepoolSandboxClient


async def test_example_runs_its_tool_in_the_sandbox(client):
    call = function_call("exec_command", {"cmd": "echo is $(($(cat question)))"}, call_id="1")
    result = await openai_agent.main(IMAGE, ScriptedModel([[call], [assistant_message("done")]]))
    assert "is 42" in result.new_items[1].output
    assert not any(info.name.startswith("openai-") for info in client.list_sandboxes())


@pytest.mark.parametrize("keep", [True, False])
async def test_resumed_session_has_its_files_and_if_kept_its_processes(
    client, async_client, tmp_path, keep
):
    async def ask(session):
        return await asyncio.to_thread(ask_counter, (await session.resolve_exposed_port(PORT)).port)

    provider = TidepoolSandboxClient(async_client)
    options = TidepoolOptions(image=IMAGE, keep=keep, exposed_ports=(PORT,))
    snapshot = LocalSnapshotSpec(base_path=tmp_path)
    async with await provider.create(snapshot=snapshot, options=options) as session:
        await session.write(Path("a/b"), io.BytesIO(b"text"))
        start_counter(client.get(session.state.sandbox_id))
        assert await ask(session) == b"1"
    await provider.delete(session)
    saved = json.dumps(provider.serialize_session_state(session.state))
    state = provider.deserialize_session_state(json.loads(saved))
    async with await provider.resume(state) as session:
        assert (await session.read(Path("a/b"))).read() == b"text"
        assert await ask(session) == (b"2" if keep else b"")
    client.get(session.state.sandbox_id).remove()


async def test_session_switches_users_and_raises_the_errors_of_the_sdk(async_client):
    provider = TidepoolSandboxClient(async_client)
    async with await provider.create(options=TidepoolOptions(image=IMAGE)) as session:
        assert (await session.exec("whoami", user="nobody")).stdout == b"nobody\n"
        with pytest.raises(errors.ExecTimeoutError):
            await session.exec("sleep infinity", timeout=0.1)
        with pytest.raises(errors.WorkspaceReadNotFoundError):
            await session.read(Path("absent"))
        await session.exec("ln -s /etc/passwd outside")
        with pytest.raises(errors.InvalidManifestPathError):
            await session.read(Path("outside"))
    await provider.delete(session)


@pytest.mark.parametrize("way", ["cancelled", "shutdown", "deleted"])
async def test_state_has_the_mask_without_a_result(async_client, way):
    provider = TidepoolSandboxClient(async_client)
    session = await provider.create(options=TidepoolOptions(image=IMAGE))
    await session.start()
    await asyncio.to_thread(mask_sandbox, session._inner.sandbox)
    if way == "cancelled":
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(session.exec("sleep infinity"), 1)
    elif way == "shutdown":
        await session.shutdown()
    assert session.state.masked == (way != "deleted")
    await provider.delete(session)
    assert session.state.masked


async def test_masked_run_ends_with_an_error(async_client):
    provider = TidepoolSandboxClient(async_client)
    session = await provider.create(options=TidepoolOptions(image=IMAGE, raise_on_mask=True))
    await session.start()
    call = function_call("exec_command", {"cmd": "true"}, call_id="1")
    agent = SandboxAgent(name="a", model=ScriptedModel([[call], [assistant_message("done")]]))
    config = RunConfig(sandbox=SandboxRunConfig(session=session))
    await asyncio.to_thread(mask_sandbox, session._inner.sandbox)
    with pytest.raises(UserError, match=REASON):
        await Runner.run(agent, "Begin.", run_config=config)
    await provider.delete(session)
