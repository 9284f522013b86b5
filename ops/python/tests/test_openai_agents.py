import asyncio
import io
import json
from dataclasses import replace
from pathlib import Path

import openai_agent
import pytest
from agents import RunConfig, Runner, UserError
from agents.sandbox import SandboxAgent, SandboxRunConfig, errors
from agents.sandbox.session import pty_types
from agents.sandbox.snapshot import LocalSnapshotSpec
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from cluster import IMAGE, inject_fault, kill_host
from counter import PORT, ask_counter, start_counter
from masking import REASON, mask_sandbox

from tidepool import MaskedError
from tidepool.adapters.openai_agents import TidepoolOptions, TidepoolSandboxClient


async def test_example_runs_its_tool_in_the_sandbox(client):
    call = function_call("exec_command", {"cmd": "echo is $(($(cat question)))"}, call_id="1")
    result = await openai_agent.main(IMAGE, ScriptedModel([[call], [assistant_message("done")]]))
    assert "is 42" in result.new_items[1].output
    assert not any(info.name.startswith("openai-") for info in client.list_sandboxes())


async def test_example_tells_of_a_mask_that_comes_after_its_last_call(client):
    def mask_and_answer(_):
        [info] = [one for one in client.list_sandboxes() if one.name.startswith("openai-")]
        mask_sandbox(info)
        return [assistant_message("done")]

    with pytest.raises(MaskedError, match=REASON):
        await openai_agent.main(IMAGE, ScriptedModel([ModelStep.respond(mask_and_answer)]))


@pytest.fixture
async def session(async_client):
    provider = TidepoolSandboxClient(async_client)
    session = await provider.create(options=TidepoolOptions(image=IMAGE))
    await session.start()
    yield session
    await provider.delete(session)


async def read_until(session, update, end=None):
    """Polls a terminal until its output ends with a text, or else until its command ends."""
    output = update.output
    while update.process_id and not (end and output.endswith(end)):
        update = await session.pty_write_stdin(session_id=update.process_id, chars="")
        output += update.output
    return output, update


async def test_sessions_go_on_after_a_failover_and_in_a_fork(session):
    async def send(update, line):
        update = await session.pty_write_stdin(session_id=update.process_id, chars=line)
        return (await read_until(session, update, b"\n"))[0]

    script = 'echo ready; while read -r line; do echo "$line" >>lines; echo $((n += line)); done'
    adder = await session.pty_exec_start(f"stty -echo; {script}", tty=True, yield_time_s=0)
    await read_until(session, adder, b"ready\r\n")
    assert await send(adder, "20\n") == b"20\r\n"
    # A second run would print another time. The model sees no half of a character.
    wait = "until [ -e go ]; do sleep 0.1; done"
    script = rf"date +%N | tee -a first; printf '\303'; {wait}; printf '\244'"
    piped = await session.pty_exec_start(script, yield_time_s=0)
    seen, _ = await read_until(session, piped, b"\n")
    with pytest.raises(RuntimeError, match="stdin is not available"):
        await send(piped, "text")

    sandbox = session._inner.sandbox
    await asyncio.to_thread(kill_host, sandbox)
    try:
        await session.write(Path("go"), io.BytesIO())
    finally:
        await asyncio.to_thread(inject_fault, f"revive-host {sandbox.name}")
    rest, end = await read_until(session, replace(piped, output=b""))
    assert (rest.decode(), end.exit_code) == ("ä", 0)
    assert (await session.read(Path("first"))).read() == seen
    with pytest.raises(errors.PtySessionNotFoundError):
        await send(piped, "")
    assert await send(adder, "22\n") == b"42\r\n"

    async with await sandbox.fork() as fork:
        [command] = await fork.list_commands()
        await command.send("8\n", close=True)
        assert (await command.wait()).text.endswith("50\r\n")
    update = await session.pty_write_stdin(session_id=adder.process_id, chars="\x03")
    assert (await read_until(session, update))[1].exit_code == 130
    assert (await session.read(Path("lines"))).read() == b"20\n22\n"
    assert not any(one.masked and one.kind == "second_run" for one in session.state.incidents)


async def test_oldest_terminal_ends_at_the_limit_and_all_end_with_their_session(
    session, monkeypatch
):
    monkeypatch.setattr(pty_types, "PTY_PROCESSES_MAX", 2)
    monkeypatch.setattr(pty_types, "PTY_PROCESSES_PROTECTED_RECENT", 1)

    async def wait_for_commands(*expected):
        sandbox = session._inner.sandbox
        while sorted(job.argv[-1] for job in await sandbox.list_commands()) != list(expected):
            await asyncio.sleep(0.1)

    for seconds, tty in [(997, True), (998, False), (999, True)]:
        await session.pty_exec_start(f"sleep {seconds}", tty=tty, yield_time_s=0)
    await wait_for_commands("sleep 998", "sleep 999")
    await session.stop()
    await wait_for_commands()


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
