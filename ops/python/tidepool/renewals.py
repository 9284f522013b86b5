"""Renews the times to live of a client's sandboxes in the background.

Each `AsyncClient` has one `Renewer`, which its sandboxes share.
"""

import asyncio
import logging
from typing import Any

from .api import Api
from .changes import Change
from .errors import ConflictError, DeniedError, NotFoundError, TidepoolError
from .records import Json

# After an outage, hosts wait for a renewal for the time to live, but for at most 15 minutes.
RENEWALS_PER_TTL = 3
LONGEST_PAUSE_S = 300.0
RETRY_PAUSE_S = 0.5
# A renewal that takes longer than this share of the time to live goes to the next host too.
PATIENCE_PER_TTL = 1 / 6

_log = logging.getLogger("tidepool")


class Renewer:
    """Has a task for each sandbox that it keeps alive."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def __reduce__(self) -> tuple[object, ...]:
        """A copy in another process renews nothing: that remains the creator's job."""
        return Renewer, (self._api,)

    def begin(self, sandbox_id: str, lifetime: Json | None) -> None:
        """Keeps a sandbox alive that was just created or renewed, unless it never expires."""
        self.end(sandbox_id)
        if lifetime:
            task = asyncio.create_task(self._keep_renewing(sandbox_id, lifetime))
            self._tasks[sandbox_id] = task

    def end(self, sandbox_id: str) -> None:
        if task := self._tasks.pop(sandbox_id, None):
            task.cancel()

    async def close(self) -> None:
        # A forked process has the tasks of its parent's loop too.
        loop = asyncio.get_running_loop()
        tasks = [task for task in self._tasks.values() if task.get_loop() is loop]
        self._tasks.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def renew(
        self, sandbox_id: str, fields: Json, handle: Api | None = None, key: str | None = None
    ) -> Any:
        """Renews a sandbox once. Returns its lifetime, or None."""
        url, api = f"sandboxes/{sandbox_id}/renew", handle or self._api
        change = Change(key, fields, is_harmless=True)
        renewal = await api.call("POST", url, json=fields, change=change)
        return renewal.get("lifetime")

    async def _keep_renewing(self, sandbox_id: str, lifetime: Json | None) -> None:
        while lifetime:
            await asyncio.sleep(min(lifetime["ttl_s"] / RENEWALS_PER_TTL, LONGEST_PAUSE_S))
            lifetime = await self._race_hosts(sandbox_id, lifetime["ttl_s"] * PATIENCE_PER_TTL)
        self._tasks.pop(sandbox_id, None)

    async def _race_hosts(self, sandbox_id: str, patience_s: float) -> Any:
        """Adds a try at the next host while the earlier tries wait. The first result counts."""
        tries: list[asyncio.Task[Any]] = []
        try:
            while True:
                asked = self._api.endpoints[0]
                tries.append(asyncio.create_task(self._insist(sandbox_id)))
                limit_s = patience_s if len(tries) < len(self._api.endpoints) else None
                done, _ = await asyncio.wait(
                    tries, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return done.pop().result()
                self._api.skip_endpoint(asked)
        finally:
            for task in tries:
                task.cancel()

    async def _insist(self, sandbox_id: str) -> Any:
        """Tries a renewal through outages of any length. Returns None if there can be none."""
        has_warned = False
        while True:
            try:
                return await self.renew(sandbox_id, {})
            except NotFoundError:
                return None
            except (ConflictError, DeniedError) as error:
                _log.warning("sandbox %s is no longer renewed: %s", sandbox_id, error)
                return None
            except (TidepoolError, OSError, ValueError) as error:
                if not has_warned:
                    _log.warning("cannot renew sandbox %s, trying again: %s", sandbox_id, error)
                has_warned = True
            await asyncio.sleep(RETRY_PAUSE_S)
