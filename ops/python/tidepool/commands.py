"""Commands in a sandbox. A command's key lets a repeated request find it again.

`AsyncSandbox` uses this module for `exec`, `stream` and `start`.
"""

import asyncio
import hashlib
import math
from base64 import b64encode
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any, TypedDict
from urllib.parse import quote

from .api import Retry, choose_key, describe_cut_answer, read_lines, read_result
from .changes import REPLAYED_HEADER, Change
from .errors import InvalidError, NotFoundError
from .handles import SandboxApi
from .incidents import LOST_OUTPUT, UNDONE_RUN, Incident, merge_incidents
from .output import ExecProgress, collect_result
from .records import ExecEvent, ExecResult, Exit, Json, Started

INPUT_PIECE_BYTES = 1 << 20
MAX_INPUT_RESENDS = 5


class ExecOptions(TypedDict, total=False):
    cwd: str | None
    env: Mapping[str, str] | None
    user: str | None
    timeout: float | None
    """Seconds until the command is killed."""
    key: str | None
    """With your own key, the command runs once even if your program starts again."""
    refuse_undone: bool
    """Raises `ConflictError` if a rollback has undone the command of `key`. Default: a masked
    replay."""
    service: str | None
    """The service of a group in which it runs. Default: the group's default service."""
    checkpoint_every: float | None
    """Seconds between checkpoints while the command runs; 0 for none. Default: 30 or more."""
    resume: str | None
    """A script that continues the command from its files, in place of its saved processes."""


def build_request(command: str | Sequence[str], options: ExecOptions) -> Json:
    if unknown := options.keys() - ExecOptions.__annotations__.keys():
        raise TypeError(f"unknown options of a command: {', '.join(sorted(unknown))}")
    timeout, service = options.get("timeout"), options.get("service")
    interval, resume = options.get("checkpoint_every"), options.get("resume")
    return {
        **({"service": service} if service else {}),
        **({"refuse_undone": True} if options.get("refuse_undone") else {}),
        **({"resume": resume} if resume else {}),
        **({} if interval is None else {"checkpoint_every_ms": math.ceil(interval * 1000)}),
        "argv": ["/bin/sh", "-c", command] if isinstance(command, str) else list(command),
        "cwd": options.get("cwd"),
        "env": format_env(options.get("env")),
        "user": options.get("user"),
        "timeout_ms": None if timeout is None else math.ceil(timeout * 1000),
        "key": choose_key(options.get("key")),
    }


def format_env(env: Mapping[str, str] | None) -> list[str]:
    return [f"{name}={value}" for name, value in (env or {}).items()]


class AsyncCommand:
    """A command that runs on without its caller."""

    def __init__(
        self,
        api: SandboxApi,
        sandbox_id: str,
        request: Json,
        stdin_bytes: int = 0,
        change: Change | None = None,
    ) -> None:
        """`change` is None for a command that another handle has started."""
        self.key: str = request["key"]
        self.argv: list[str] = request["argv"]
        self._api = api
        self._sandbox_id = sandbox_id
        self._request = request
        self._stdin_bytes = stdin_bytes
        self._stdin_lock = asyncio.Lock()
        self._change = change
        self._is_saved = False
        self._is_recorded = False

    def __reduce__(self) -> tuple[object, ...]:
        arguments = (self._api, self._sandbox_id, self._request, self._stdin_bytes, self._change)
        return AsyncCommand, arguments, {"_is_saved": self._is_saved}

    async def stream(self) -> AsyncGenerator[ExecEvent, None]:
        """Yields `Started`, the output, and `Exit`. A late reader may miss early output."""
        async with aclosing(self._follow(may_be_late=True)) as events:
            async for event in events:
                yield event

    async def _follow(self, *, may_be_late: bool) -> AsyncGenerator[ExecEvent, None]:
        """Unless the reader may be late by its own choice, a gap in the output masks."""
        path = f"sandboxes/{self._sandbox_id}/exec"
        progress = ExecProgress(is_saved=self._is_saved and not self._request.get("resume"))
        retry, event = Retry(self._api, self._sandbox_id), None
        own: tuple[Incident, ...] = ()
        while not isinstance(event, Exit):
            async with retry, self._api.open("POST", path, json=self._request) as response:
                async for line in read_lines(response):
                    for event in progress.take_new(line):
                        self._is_saved = self._request.get("background", False)
                        if isinstance(event, Started):
                            retry.has_unsaved_command = not self._is_saved
                            own += await self._note_start(event)
                        elif isinstance(event, Exit):
                            if progress.has_gap and not may_be_late:
                                await self._api.add_to_mask(LOST_OUTPUT)
                                own += (LOST_OUTPUT,)
                            event = await self._note_exit(event, own)
                        yield event
                    retry.note_progress()
                if not isinstance(event, Exit):
                    raise describe_cut_answer("the answer ended before the command")

    async def _note_start(self, started: Started) -> tuple[Incident, ...]:
        self._is_recorded = started.replayed or (started.resumed and started.pid is None)
        if self._change and self._change.key:
            # No earlier program has used the key of an inherited command in this sandbox.
            is_replay = started.replayed or (started.resumed and not started.inherited)
            return await self._api.note_key(self._change.key, is_replay=is_replay)
        if self._change and not self._change.is_harmless:
            self._api.seen.note_change_without_key()
        return ()

    async def _note_exit(self, end: Exit, own: tuple[Incident, ...]) -> Exit:
        """`own` has the incidents that this client has found at the start."""
        is_clean = end.turn and end.turn.verdict == "clean" and not end.turn.checkpoint_follows
        if self._change and not self._change.key and not is_clean:
            self._api.seen.note_change_without_key()
        incidents, mask = merge_incidents(end.incidents, own), merge_incidents(own, end.mask)
        if not self._is_recorded:
            self._api.seen.note_present_mask(mask)
        self._api.seen.add([*mask, *incidents])
        for one in incidents:
            is_new = one.masked and all(known.kind != one.kind for known in mask)
            if is_new and one.kind == "second_run" and one != UNDONE_RUN:
                await self._api.add_to_mask(one)
                mask += (one,)
        self._api.raise_if_masked()
        return replace(end, incidents=incidents, mask=mask, masked=end.masked or bool(own))

    async def wait(self, *, max_output: int | None = None) -> ExecResult:
        """Waits for the command's end."""
        result = await collect_result(self.stream(), max_output)
        if result.truncated:
            # A late reader of a running command gets only recent output. The journal has more.
            recorded = await collect_result(self.stream(), max_output)
            result = replace(
                result, stdout=recorded.stdout, stderr=recorded.stderr, truncated=recorded.truncated
            )
        return result

    async def send(self, data: str | bytes, *, close: bool = False, key: str | None = None) -> None:
        """Writes to stdin, and takes a checkpoint. A command that has ended drops the input."""
        data = data.encode() if isinstance(data, str) else data
        # A handle that has started the command repeats its offsets, so no input arrives twice.
        is_own = self._change is not None
        if key and not is_own and len(data) > INPUT_PIECE_BYTES:
            raise InvalidError("with a key, a command of `list_commands` takes 1 MiB at a time")
        arguments = [hashlib.sha256(data).hexdigest(), close] if key else []
        change = Change(key, arguments, is_harmless=is_own)
        async with self._stdin_lock:
            is_new = True
            with suppress(NotFoundError):
                is_new = await self._deliver_input(data, close, change)
            if is_new or is_own:
                self._stdin_bytes += len(data)

    async def kill(self, signal: int = 9, *, key: str | None = None) -> None:
        """Sends a signal, unless the command has ended."""
        with suppress(NotFoundError):
            await self._post("signal", Change(key, signal), signal=signal)

    async def _deliver_input(self, data: bytes, close: bool, change: Change) -> bool:
        """Returns false after a replay."""
        for _ in range(MAX_INPUT_RESENDS):
            # A restore loses the pieces since the last checkpoint. The next offset is then invalid.
            with suppress(InvalidError):
                return await self._send_pieces(data, close, change)
        return await self._send_pieces(data, close, change)

    async def _send_pieces(self, data: bytes, close: bool, change: Change) -> bool:
        for start in range(0, len(data) or 1, INPUT_PIECE_BYTES):
            end = start + INPUT_PIECE_BYTES
            is_last = end >= len(data)
            is_new = await self._post(
                "input",
                change if is_last else None,
                offset=self._stdin_bytes + start,
                data=b64encode(data[start:end]).decode(),
                close=close and is_last,
                checkpoint=is_last,
            )
        return is_new

    async def _post(self, action: str, change: Change | None, **body: object) -> bool:
        path = f"sandboxes/{self._sandbox_id}/execs/{quote(self.key, safe='')}/{action}"
        retry = Retry(self._api, self._sandbox_id)
        while True:
            async with retry, self._api.open("POST", path, change=change, json=body) as response:
                await read_result(response)
                return bool(response.headers.get(REPLAYED_HEADER) != "true")


async def stream_with_input(
    api: SandboxApi, sandbox_id: str, request: Json, data: str | bytes, change: Change
) -> AsyncGenerator[ExecEvent, None]:
    """Sends the input while it reads the output, and again if the command starts anew."""
    request = request | {"background": True, "stdin": True}
    tasks: set[asyncio.Future[Any]] = set()
    command = AsyncCommand(api, sandbox_id, request, 0, change)
    async with aclosing(command._follow(may_be_late=False)) as events:
        try:
            while True:
                tasks.add(reading := asyncio.ensure_future(anext(events, None)))
                while reading in tasks:
                    done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    await asyncio.gather(*done)  # Raises the error of a sender too.
                if (event := reading.result()) is None:
                    return
                if isinstance(event, Started) and event.pid and not event.output_changed:
                    sender = AsyncCommand(api, sandbox_id, request, 0, change)
                    tasks.add(asyncio.create_task(sender.send(data, close=True)))
                yield event
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
