"""Ends the waits for a host that hangs or is cut off from its cluster.

A command may rightly be silent for hours, so no request has a deadline of its own. Instead, a long
wait makes the client ask the host whether it still works. `api.py` sends each wait through here.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TypeVar

import httpx

from .endpoints import Endpoint
from .errors import TidepoolError, UnavailableError
from .hosts import Hosts

T = TypeVar("T")

# A wait of this length causes a probe, and so long is the pause between two probes.
QUIET_TIME_S = 1.0
# Both times together are as long as a lease, and so cost a sandbox no more than a failover.
PROBE_TIME_S = 2.0
# A host may need longer for its readiness while another store node is silent.
READINESS_TIME_S = 0.5
# If no other host works, a silent host gets at least this time, since it may only be overloaded.
MIN_PATIENCE_S = 30.0


class SilentHostError(UnavailableError):
    """The client has stopped waiting for a host."""

    def __init__(self, message: str, is_final: bool = False) -> None:
        super().__init__(message)
        self.reason = "host_unavailable"
        self.is_final = is_final
        """No other host works, and the time for retries is used up."""


@dataclass
class Watch:
    """The long waits of one event loop for one host."""

    limits: set[asyncio.Timeout] = field(default_factory=set)
    task: asyncio.Task[None] | None = None
    is_hopeless: bool = False


class Watchdog:
    def __init__(self, hosts: Hosts, retry_for: float) -> None:
        self._hosts = hosts
        self._patience_s = max(retry_for, MIN_PATIENCE_S)
        self._watches: dict[tuple[asyncio.AbstractEventLoop, Endpoint], Watch] = {}
        self._unanswered_since: dict[Endpoint, float] = {}
        self._has_cancelled_wait: set[Endpoint] = set()

    def find_start_of_silence(self, endpoint: Endpoint) -> float | None:
        """Returns the time since which a host may hang, if it has not passed its last probe."""
        asked_at = self._unanswered_since.get(endpoint)
        return None if asked_at is None else asked_at - QUIET_TIME_S

    async def wait(self, endpoint: Endpoint, work: Awaitable[T]) -> T:
        """Awaits one step of a request, or raises `SilentHostError`."""
        loop, limit = asyncio.get_running_loop(), asyncio.timeout(None)
        watch: Watch | None = None

        def begin_watching() -> None:
            nonlocal watch
            watch = self._watches.setdefault((loop, endpoint), Watch())
            watch.limits.add(limit)
            watch.task = watch.task or loop.create_task(self._end_waits_if_lost(endpoint, watch))

        # A caller that cancels each wait early would otherwise never notice a silent host.
        delay_s = 0 if endpoint in self._has_cancelled_wait else QUIET_TIME_S
        timer = loop.call_later(delay_s, begin_watching)
        try:
            async with limit:
                result = await work
        except asyncio.CancelledError:
            self._has_cancelled_wait.add(endpoint)
            raise
        except TimeoutError:
            if not (watch and limit.expired()):
                raise
            message = "the host hangs, or is cut off from its cluster"
            raise SilentHostError(message, watch.is_hopeless) from None
        finally:
            timer.cancel()
            if watch:
                watch.limits.remove(limit)
                if not watch.limits and watch.task and watch.task.cancel():
                    del self._watches[loop, endpoint]
        self._has_cancelled_wait.discard(endpoint)
        # A host that is cut off still responds to some requests, so a probe under way decides.
        if (loop, endpoint) not in self._watches:
            self._unanswered_since.pop(endpoint, None)
        return result

    async def _end_waits_if_lost(self, endpoint: Endpoint, watch: Watch) -> None:
        while not await self._is_lost(endpoint, watch):
            await asyncio.sleep(QUIET_TIME_S)
        loop = asyncio.get_running_loop()
        del self._watches[loop, endpoint]
        for limit in watch.limits:
            limit.reschedule(loop.time())

    async def _is_lost(self, endpoint: Endpoint, watch: Watch) -> bool:
        """A host is lost if it fails a probe that another host passes, or if it stays silent."""
        began = time.monotonic()
        self._unanswered_since.setdefault(endpoint, began)
        own = asyncio.create_task(probe(endpoint))
        try:
            while True:
                await asyncio.wait([own], timeout=PROBE_TIME_S)
                if own.done() and own.result():
                    self._unanswered_since.pop(endpoint, None)
                    return False
                # Without the store every host fails, and the request is best left where it is.
                has_better = await self._has_working_host(besides=endpoint)
                if own.done():
                    return has_better and not own.result()
                watch.is_hopeless = not has_better and time.monotonic() - began > self._patience_s
                if has_better or watch.is_hopeless:
                    return True
        finally:
            cancel_probe(own)

    async def _has_working_host(self, besides: Endpoint) -> bool:
        hosts = self._hosts.list_in_order()
        others = [asyncio.create_task(probe(host)) for host in hosts if host is not besides]
        try:
            with suppress(TimeoutError):
                for result in asyncio.as_completed(others, timeout=PROBE_TIME_S):
                    if await result:
                        return True
            return False
        finally:
            for other in others:
                cancel_probe(other)


def cancel_probe(task: asyncio.Task[bool]) -> None:
    # anyio logs an error if data arrives in the loop's round of a cancellation. Timers come later.
    task.get_loop().call_later(0, task.cancel)


async def probe(endpoint: Endpoint) -> bool:
    """Returns whether a host can serve requests. For a host that hangs, it never returns."""
    # A draining host is not ready but still works, which a small read of its store shows.
    for path, limit_s in [("readyz", READINESS_TIME_S), ("v1/images/absent", None)]:
        try:
            request = httpx.Request("GET", f"{endpoint.url}/{path}")
            async with asyncio.timeout(limit_s), aclosing(await endpoint.send(request)) as response:
                await response.aread()
        except TimeoutError:
            continue
        except (httpx.TransportError, OSError, TidepoolError):
            return False
        if not response.is_server_error:
            return True
    return False


class WatchedBody(httpx.AsyncByteStream):
    """The body of a response. Only the waits for its pieces count, not the reader's own pauses."""

    def __init__(self, body: httpx.AsyncByteStream, watchdog: Watchdog, endpoint: Endpoint) -> None:
        self._body = body
        self._watchdog = watchdog
        self._endpoint = endpoint

    async def __aiter__(self) -> AsyncIterator[bytes]:
        pieces = aiter(self._body)
        while (piece := await self._watchdog.wait(self._endpoint, anext(pieces, None))) is not None:
            yield piece

    async def aclose(self) -> None:
        await self._body.aclose()
