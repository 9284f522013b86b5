"""Plays one episode as a harness does: by its own clock, and with one of the manual's recipes.

`episode_workers.py` uses this module. Each change has a key, so a killed worker can play again.
"""

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from typing import Any

import tidepool

from plans import Assignment, Step, add_slack

THINKING_S = 0.5
POLL_EVERY_S = 0.5
# It ends a stretch that has no usual time yet.
LONGEST_S = 120
ROOM_WAIT_S = 600
TTL_S = 60
KEPT_OUTPUT_BYTES = 2000
EVENT_WAIT_S = 15


def wrap_script(script: str) -> list[str]:
    return ["bash", "-c", f"cd /root\n{script}"]


async def run_script(sandbox: tidepool.AsyncSandbox, script: str, key: str) -> str:
    """Returns both streams in the order of their arrival, and the exit code."""
    said, code = bytearray(), None
    events = sandbox.stream(wrap_script(script), key=key, refuse_undone=True)
    async with aclosing(events):
        async for event in events:
            match event:
                case tidepool.Started():
                    said.clear()
                case tidepool.Output(_, data):
                    said += data
                case tidepool.Exit():
                    code = event.code
    if len(said) > KEPT_OUTPUT_BYTES:
        return f"{len(said)} bytes, {hashlib.sha256(said).hexdigest()}\ncode {code}\n"
    return f"{said.decode(errors='replace')}code {code}\n"


async def abandon_script(sandbox: tidepool.AsyncSandbox, script: str, key: str) -> None:
    """Cancels the call at the first output, which does not end the command."""
    async with aclosing(sandbox.stream(wrap_script(script), key=key)) as events:
        async for event in events:
            if isinstance(event, tidepool.Output):
                return


async def read_if_present(sandbox: tidepool.AsyncSandbox, path: str) -> bytes | None:
    try:
        return await sandbox.files.read(path)
    except FileNotFoundError:
        return None


async def take_step(sandbox: tidepool.AsyncSandbox, step: Step, key: str) -> str:
    match step.action:
        case "run":
            return await run_script(sandbox, step.text, key)
        case "sleep":
            await asyncio.sleep(step.seconds)
        case "poll":
            while (seen := await read_if_present(sandbox, step.text)) is None:
                await asyncio.sleep(POLL_EVERY_S)
            await asyncio.sleep(step.seconds)
            is_kept = await read_if_present(sandbox, step.text) == seen
            return "the file is as seen\n" if is_kept else "the file was taken back\n"
        case "abandon":
            await abandon_script(sandbox, step.text, key)
        case "kill":
            command = await sandbox.start(wrap_script(step.text), key=key)
            await asyncio.sleep(step.seconds)
            await command.kill(key=f"{key}-kill")
            return f"code {(await command.wait()).code}\n"
    return ""


class Harness:
    def __init__(self, client: tidepool.AsyncClient, assignment: Assignment) -> None:
        self._client, self._assignment, self._episode = client, assignment, assignment.episode
        self._handles: list[tidepool.AsyncSandbox] = []
        self._output = ""
        self._times_s: dict[str, float] = {}

    async def play(self, note_host: Callable[[str | None], None]) -> dict[str, Any]:
        """Returns the outcome. With the recipe `event`, the outcome's mask is yet to come."""
        has_result, has_raised = False, False
        try:
            note_host(await self._begin())
            await self._solve()
            await self._grade()
            has_result = True
        except tidepool.MaskedError:
            self._output += "raised the mask\n"
            has_raised = True
        except TimeoutError:
            self._output += "gave up\n"
        except (tidepool.TidepoolError, OSError) as error:
            self._output += f"failed: {error}\n"
        is_masked = has_raised or await self._read_mask(has_result)
        incidents = [one for handle in self._handles for one in handle.incidents]
        return {
            "output": self._output,
            "masked": is_masked,
            "incidents": sorted({one.kind for one in incidents}),
            "mask": {one.kind: one.message for one in incidents if one.masked},
            "sandbox": self._handles[-1].id if self._handles else None,
            "times_s": self._times_s,
        }

    @asynccontextmanager
    async def _limit(self, stretch: str) -> AsyncIterator[None]:
        usual_s, began = self._assignment.usual_s.get(stretch), time.monotonic()
        async with asyncio.timeout(LONGEST_S if usual_s is None else add_slack(usual_s)):
            yield
        self._times_s[stretch] = round(time.monotonic() - began, 2)

    async def _begin(self) -> str | None:
        """Prepares the sandbox for the steps, and returns its host."""
        own, episode = self._assignment, self._episode
        sandbox = await self._client.create(
            own.image,
            name=own.name,
            key=own.name,
            labels={"episode": own.name},
            env={"INPUT": own.input_path},
            network=episode.has_network,
            private_networks=episode.has_network,
            model_at=episode.model_servers,
            ttl=TTL_S,
            on_expiry="remove",
            wait=ROOM_WAIT_S,
            **episode.limits,
        )
        self._handles.append(sandbox)
        await sandbox.take_over()
        prepared = await sandbox.exec(wrap_script(episode.setup), key="setup")
        self._output += prepared.text
        if episode.origin == "fork":
            await self._fork("start")
        elif episode.origin == "rollback":
            await sandbox.exec(wrap_script("rm task.sh"), key="spoil")
            await sandbox.rollback(str(prepared.checkpoint), key="rollback")
        return (await self._handles[-1].describe()).host

    async def _fork(self, purpose: str) -> None:
        name = f"{self._assignment.name}.{purpose}"
        self._handles.append(await self._handles[-1].fork(name=name, key=name, wait=ROOM_WAIT_S))

    async def _solve(self) -> None:
        limits_each_call = self._episode.limits_each_call
        try:
            async with nullcontext() if limits_each_call else self._limit("steps"):
                for index, step in enumerate(self._episode.steps):
                    await asyncio.sleep(THINKING_S)
                    key = f"step-{index}"
                    async with self._limit(key) if limits_each_call else nullcontext():
                        self._output += await take_step(self._handles[-1], step, key)
        except TimeoutError:
            # Harbor grades an agent that has run out of time. The frameworks remove its sandbox.
            if self._episode.recipe == "event":
                raise
            self._output += "out of time\n"

    async def _grade(self) -> None:
        if self._episode.is_graded_in_fork:
            await self._fork("grade")
        async with self._limit("grade"):
            self._output += await run_script(self._handles[-1], self._episode.grader, "grade")

    async def _read_mask(self, has_result: bool) -> bool:
        """Asks only the last sandbox, as a trainer does that grades in a fork."""
        if not self._handles or self._episode.recipe == "event":
            return False
        sandbox = self._handles[-1]
        is_handle_enough = has_result and self._episode.recipe != "description"
        if is_handle_enough:
            return sandbox.masked
        with suppress(tidepool.TidepoolError):
            if (await sandbox.describe()).mask == ():
                return self._episode.recipe != "description" and sandbox.masked
        return True


async def list_usable_removals(client: tidepool.AsyncClient, ids: set[str]) -> set[str]:
    """Returns those of the removed sandboxes whose event says that they were not masked."""
    said: dict[str | None, str | None] = {}
    after, end = 0, time.monotonic() + EVENT_WAIT_S
    while True:
        while (page := await client.list_events(kind="sandbox.removed", after=after)).events:
            said |= {event.sandbox_id: event.details.get("masked") for event in page.events}
            after = page.next_after
        if ids <= said.keys() or time.monotonic() > end:
            return {one for one in ids if said.get(one) == "false"}
        await asyncio.sleep(POLL_EVERY_S)
