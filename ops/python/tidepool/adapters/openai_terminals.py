"""The sessions of the SDK's tools `exec_command` and `write_stdin`, for `openai_agents.py`.

A command that ends within its time costs one turn, like any other. If it goes on, a checkpoint
holds it and its output before the model sees that output.
"""

import asyncio
import codecs
import time
from collections.abc import Mapping
from contextlib import aclosing, suppress

from agents.sandbox import errors
from agents.sandbox.session import pty_types

from .. import AsyncSandbox, DeadSandboxError, Exit, InvalidError, Output, Started
from ..changes import Change
from ..commands import AsyncCommand, build_request
from ..incidents import describe_second_run
from . import CANNOT_START

SIZE = {"cols": 80, "rows": 24}
# The SDK's own clients give a program this time after its input, before their wait begins.
INPUT_PAUSE_S = 0.1


class Terminal:
    """One command, and its output that the model has not seen. Without `tty` it has no input."""

    def __init__(
        self,
        sandbox: AsyncSandbox,
        argv: list[str],
        *,
        env: Mapping[str, str],
        user: str | None,
        tty: bool,
    ) -> None:
        request = build_request(argv, {"env": env, "user": user})
        if tty:
            request |= {"background": True, "stdin": True, "tty": SIZE}
        self.last_used = time.monotonic()
        self._sandbox = sandbox
        self._has_input = tty
        self._command = AsyncCommand(sandbox._api, sandbox.id, request, 0, Change(None))
        self._has_started = asyncio.Event()
        self._is_saved = tty
        self._unseen = bytearray()
        self._shown_bytes = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._reader = asyncio.create_task(self._read_output())
        self._reader.add_done_callback(lambda _: self._has_started.set())

    @property
    def has_ended(self) -> bool:
        return self._reader.done()

    async def send(self, text: str) -> None:
        if not self._has_input:
            # The SDK knows this error by its text.
            raise RuntimeError("stdin is not available for this process")
        if not self.has_ended:
            await self._command.send(text.encode(errors="replace"))
            await asyncio.sleep(INPUT_PAUSE_S)

    async def collect(self, seconds: float) -> tuple[str, int | None]:
        """Waits for the command's end. Returns the new output, and the exit code if it has one."""
        self.last_used = time.monotonic()
        await self._has_started.wait()
        await asyncio.wait([self._reader], timeout=seconds)
        length = len(self._unseen)
        if not self.has_ended and (length or not self._is_saved):
            await self._sandbox.checkpoint()
            self._is_saved = True
        code = self._reader.result() if self.has_ended else None
        data = self._unseen[: length if code is None else None]
        del self._unseen[: len(data)]
        self._shown_bytes += len(data)
        return self._decoder.decode(data, final=code is not None), code

    async def end(self) -> None:
        try:
            await self._has_started.wait()
            if not self.has_ended:
                with suppress(DeadSandboxError):
                    await self._command.kill()
        finally:
            self._reader.cancel()
            await asyncio.gather(self._reader, return_exceptions=True)

    async def _read_output(self) -> int:
        """Returns the exit code."""
        try:
            async with aclosing(self._command._follow(may_be_late=False)) as events:
                async for event in events:
                    match event:
                        case Started():
                            await self._begin_output()
                        case Output(_, data):
                            self._unseen += data
                        case Exit():
                            code = event.code
        except (InvalidError, UnicodeEncodeError) as error:
            self._unseen += f"The command could not start: {error}".encode()
            return CANNOT_START
        return code

    async def _begin_output(self) -> None:
        """A second start voids the output so far, which the model cannot forget."""
        self._unseen.clear()
        if self._shown_bytes:
            await self._sandbox._api.add_to_mask(describe_second_run(has_changed=True))
        self._has_started.set()


class Terminals:
    """The terminals of one session, with the SDK's numbers and limits."""

    def __init__(self) -> None:
        self._open: dict[int, Terminal] = {}

    async def add(self, terminal: Terminal) -> int:
        uses = [(key, one.last_used, one.has_ended) for key, one in self._open.items()]
        number = pty_types.allocate_pty_process_id(set(self._open))
        self._open[number] = terminal
        if len(uses) >= pty_types.PTY_PROCESSES_MAX:
            if (oldest := pty_types.process_id_to_prune_from_meta(uses)) is not None:
                await self._open.pop(oldest).end()
        return number

    def get(self, number: int) -> Terminal:
        if number not in self._open:
            raise errors.PtySessionNotFoundError(session_id=number)
        return self._open[number]

    async def poll(
        self, number: int, time_ms: int, max_tokens: int | None
    ) -> pty_types.PtyExecUpdate:
        text, code = await self.get(number).collect(time_ms / 1000)
        if code is not None:
            self._open.pop(number, None)
        text, tokens = pty_types.truncate_text_by_tokens(text, max_tokens)
        return pty_types.PtyExecUpdate(
            number if code is None else None, text.encode(), code, tokens
        )

    async def end_all(self) -> None:
        terminals, self._open = self._open.values(), {}
        await asyncio.gather(*(terminal.end() for terminal in terminals))
