"""Requests to the host API, and their retries on other hosts.

The client, sandboxes, commands, files and ports all reach the hosts through this module.
"""

import asyncio
import json
import ssl
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any

import httpx

from .changes import Change, check_key
from .endpoints import Endpoint
from .errors import DeadSandboxError, TidepoolError, UnavailableError, parse_error
from .holdups import Holdups, is_awaited
from .hosts import Hosts
from .orphans import Orphans
from .owners import KnownOwners
from .version import VERSION_HEADER, check_host_version
from .watchdog import PROBE_TIME_S, QUIET_TIME_S, SilentHostError, Watchdog, WatchedBody

TRANSIENT_ERRORS = (httpx.TransportError, ssl.SSLError, UnavailableError)
# A wait for these reasons is no lost time.
OWN_LIMITS = ("rate_limited", "no_room")
FIRST_DELAY_S = 0.05
MAX_DELAY_S = 1.0
# If no host has ever answered, the address is probably wrong. These tries take a few seconds.
FIRST_CONTACT_TRIES = 8


def make_key() -> str:
    return uuid.uuid4().hex


def choose_key(own: str | None) -> str:
    """Returns the caller's key or a new one."""
    check_key(own)
    return own or make_key()


class RoomWait:
    """How long a request is repeated while no host has room. None leaves that to `retry_for`."""

    def __init__(self, seconds: float | None) -> None:
        self.end = None if seconds is None else time.monotonic() + seconds

    def give_up(self) -> None:
        self.end = time.monotonic()


class Api:
    """The hosts of one cluster. Each of them answers for every sandbox."""

    def __init__(
        self, endpoints: list[Endpoint], retry_for: float, raises_on_mask: bool = False
    ) -> None:
        self.hosts = Hosts(endpoints)
        self.raises_on_mask = raises_on_mask
        self.retry_for = retry_for
        self.has_answered = False
        self.watchdog = Watchdog(self.hosts, retry_for)
        self.orphans = Orphans()
        self.owners = KnownOwners()
        self.holdups = Holdups()

    @property
    def endpoints(self) -> list[Endpoint]:
        """The first one gets the next request."""
        return self.hosts.list_in_order()

    def __reduce__(self) -> tuple[object, ...]:
        named = tuple(endpoint.arguments for endpoint in self.hosts.named)
        return find_shared_api, (named, self.retry_for, self.raises_on_mask), self._list_spares()

    def __setstate__(self, spares: list[str]) -> None:
        self.hosts.set_spares(self._list_spares() or spares)

    def _list_spares(self) -> list[str]:
        return [spare.address for spare in self.hosts.spares]

    def copy(self) -> "Api":
        """Returns the same hosts with connections of their own."""
        endpoints = [Endpoint(*endpoint.arguments) for endpoint in self.hosts.named]
        api = Api(endpoints, self.retry_for, self.raises_on_mask)
        api.hosts.set_spares(self._list_spares())
        return api

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        *,
        change: Change | None = None,
        on_refusal: Callable[[httpx.Response], Awaitable[None]] | None = None,
        **options: Any,
    ) -> AsyncIterator[httpx.Response]:
        """Sends a request once. The options are those of `httpx.Request`."""
        endpoint = self.endpoints[0]
        await self.hosts.learn_if_due()
        if not endpoint.is_version_checked:
            check_host_version(await self.watchdog.wait(endpoint, fetch_version(endpoint)))
            endpoint.is_version_checked = True
        request = httpx.Request(method, f"{endpoint.url}/v1/{path}", **options)
        request.headers.update(change.list_headers() if change else {})
        async with aclosing(await self.watchdog.wait(endpoint, endpoint.send(request))) as response:
            self.has_answered = True
            assert isinstance(response.stream, httpx.AsyncByteStream)
            response.stream = WatchedBody(response.stream, self.watchdog, endpoint)
            if response.is_error:
                failure = parse_failure(response.status_code, await response.aread())
                if on_refusal and response.is_client_error:
                    await on_refusal(response)
                raise failure
            self.hosts.note_success(endpoint)
            yield response

    async def call(
        self,
        method: str,
        path: str,
        *,
        needs: str = "",
        room: RoomWait | None = None,
        **options: Any,
    ) -> Any:
        """Repeats a request until it has a result. `needs` names a sandbox that has to run."""
        retry = Retry(self, needs, room, is_awaited=is_awaited(path))
        while True:
            async with retry, self.open(method, path, **options) as response:
                return await read_result(response)

    def note_holdup(self, since: float) -> None:
        """A handle tells its sandbox that no host has answered since this time."""

    def note_lost_command(self) -> None:
        """A handle masks its sandbox, since a command has lost both its host and its caller."""

    def skip_endpoint(self, failed: Endpoint, *, is_down: bool = True) -> None:
        self.hosts.skip(failed, is_down=is_down)


@cache
def find_shared_api(
    hosts: tuple[tuple[str, Path, str | None], ...], retry_for: float, raises_on_mask: bool = False
) -> Api:
    """Lets all unpickled handles of a process share their connections."""
    return Api([Endpoint(*arguments) for arguments in hosts], retry_for, raises_on_mask)


class Retry:
    """Surrounds each try of one request. Swallows its error if another try may work."""

    def __init__(
        self, api: Api, sandbox_id: str, room: RoomWait | None = None, *, is_awaited: bool = False
    ) -> None:
        """The waits count as lost time if a sandbox has to run, and with `is_awaited`."""
        self._api = api
        self._is_awaited = is_awaited or bool(sandbox_id)
        self._room = room or RoomWait(None)
        self._sandbox_id = sandbox_id
        self._left_s = api.retry_for
        self._delay_s = FIRST_DELAY_S
        self._failures = 0
        self.has_unsaved_command = False
        """The request has started a command that only a further try would bring back."""

    def note_progress(self) -> None:
        """Exempts this try from the time limit: its stream may rightly last for hours."""
        self._is_timed = False
        self._has_progress = True

    async def __aenter__(self) -> None:
        self._endpoint = self._api.endpoints[0]
        self._tried_at = time.monotonic()
        self._is_timed = self._failures > 0
        self._has_progress = False

    async def __aexit__(self, _type: object, error: BaseException | None, _trace: object) -> bool:
        is_repeated = False
        is_cut = isinstance(error, TRANSIENT_ERRORS) or not self._has_progress
        if isinstance(error, asyncio.CancelledError):
            self._note_cancelled_wait()
        try:
            is_repeated = await self._judge_error(error)
        finally:
            if self.has_unsaved_command and is_cut and not is_repeated and is_cancelled():
                self._api.note_lost_command()
        return is_repeated

    def _note_cancelled_wait(self) -> None:
        """A caller's limit can expire before the watchdog gives a silent host up."""
        since = self._api.watchdog.find_start_of_silence(self._endpoint)
        if since is not None:
            self._api.note_holdup(max(since, self._tried_at))

    async def _judge_error(self, error: BaseException | None) -> bool:
        if not isinstance(error, TRANSIENT_ERRORS):
            return False
        lacks_room = isinstance(error, UnavailableError) and error.reason == "no_room"
        if lacks_room and self._room.end is not None:
            if time.monotonic() >= self._room.end:
                return False
            await self._pause()
            return True
        is_down = not isinstance(error, UnavailableError) or error.reason == "host_unavailable"
        self._api.skip_endpoint(self._endpoint, is_down=is_down)
        is_holdup = self._is_awaited and getattr(error, "reason", None) not in OWN_LIMITS
        if is_holdup:
            self._api.note_holdup(self._find_start_of_holdup(error))
        if isinstance(error, UnavailableError) and self._has_sandbox_died(error):
            dead = DeadSandboxError(str(error))
            dead.reason = error.reason
            raise dead from None
        if not self._allow_retry() or (isinstance(error, SilentHostError) and error.is_final):
            reason = str(error) or type(error).__name__
            last = UnavailableError(
                f"gave up after {self._failures} tries, the last at {self._endpoint.address}: "
                f"{reason}; check the hosts with `tidepool status`"
            )
            if lacks_room:
                last.reason = "no_room"
            raise last from error
        paused_at = time.monotonic()
        try:
            await self._pause()
        finally:
            if is_holdup:
                self._api.note_holdup(paused_at)
        return True

    def _find_start_of_holdup(self, error: BaseException) -> float:
        if not self._has_progress:
            return self._tried_at
        # The command has run until its host fell silent, or closed the connection.
        silence = QUIET_TIME_S + PROBE_TIME_S if isinstance(error, SilentHostError) else 0
        return max(self._tried_at, time.monotonic() - silence)

    async def _pause(self) -> None:
        await asyncio.sleep(self._delay_s)
        self._delay_s = min(2 * self._delay_s, MAX_DELAY_S)

    def _allow_retry(self) -> bool:
        self._failures += 1
        self._left_s -= self._delay_s
        if self._is_timed:
            self._left_s -= time.monotonic() - self._tried_at
        is_early = self._failures < len(self._api.endpoints) + FIRST_CONTACT_TRIES
        return self._left_s > 0 and (self._api.has_answered or is_early)

    def _has_sandbox_died(self, error: UnavailableError) -> bool:
        # The host restores a sandbox after lack of memory, but the command would kill it again.
        return bool(self._sandbox_id) and error.reason in ("dead", "out_of_memory")


async def fetch_version(endpoint: Endpoint) -> str | None:
    """A host of 0.8 tells its version only in the API's document."""
    for path in ["healthz", "v1/openapi.json"]:
        request = httpx.Request("GET", f"{endpoint.url}/{path}")
        async with aclosing(await endpoint.send(request)) as response:
            await response.aread()
        if VERSION_HEADER in response.headers:
            return response.headers[VERSION_HEADER]
    if response.status_code == httpx.codes.NOT_FOUND:
        return None
    if response.is_error:
        raise parse_failure(response.status_code, response.content)
    return str(response.json()["info"]["version"])


def is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def describe_cut_answer(message: str) -> UnavailableError:
    error = UnavailableError(message)
    error.reason = "host_unavailable"
    return error


def parse_failure(status: int, body: bytes) -> Exception:
    try:
        return parse_error(json.loads(body))
    except (ValueError, KeyError):
        return TidepoolError(f"the host answered with status {status}: {body[:200]!r}")


async def read_result(response: httpx.Response) -> Any:
    """Reads an answer that is one value, or events that end with one."""
    last_line = (await response.aread()).rstrip().rpartition(b"\n")[2]
    match json.loads(last_line or b'{"type": "progress"}'):
        case {"type": "done", "result": result}:
            return result
        case {"type": "error", "error": error}:
            raise parse_error(error)
        case {"type": "progress"}:
            raise describe_cut_answer("the answer ended before its result")
        case value:
            return value


async def read_lines(response: httpx.Response) -> AsyncGenerator[Any, None]:
    """Yields lines of JSON. `aiter_lines` would also split at U+2028 within a string."""
    rest = b""
    async for chunk in response.aiter_raw():
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            yield json.loads(line)
