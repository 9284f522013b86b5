"""Passes the mask of a sandbox to a harness. Each adapter runs its calls in `MaskKeeper.watch`."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Protocol

import anyio

from .. import AsyncSandbox, Incident, MaskedError, Sandbox, TidepoolError
from ..blocking import wait_for
from ..incidents import PASSING_KINDS, UNKNOWN_MASK, merge_incidents

Incidents = tuple[Incident, ...]

# As long as a removal waits for its look.
LOOK_TIME_S = 60
LOOK_PAUSE_S = 0.2


class MaskRecord(Protocol):
    """The place at which a harness keeps the incidents of an episode, from all its sandboxes."""

    def load(self) -> Incidents: ...

    def save(self, incidents: Incidents) -> None: ...


class MaskKeeper:
    """Records the incidents of one sandbox, and raises `error` for a masked episode if given."""

    def __init__(self, record: MaskRecord | None, error: type[MaskedError] | None) -> None:
        self._record = record
        self._error = error
        self._passing: set[Incident] = set()
        """The incidents that this keeper has recorded, and takes back once they are over."""
        self._raised: Incidents = ()
        """A harness may swallow the error and go on, so these passing incidents stay."""

    def list_incidents(self, sandbox: AsyncSandbox | Sandbox) -> Incidents:
        return merge_incidents(sandbox.incidents, self._raised)

    def record(self, sandbox: AsyncSandbox | Sandbox, *, may_raise: bool = True) -> None:
        """Brings the record up to date with all that the handle has seen."""
        earlier = self._record.load() if self._record else ()
        kept = [one for one in earlier if one not in self._passing]
        incidents = merge_incidents(kept, self.list_incidents(sandbox))
        self._passing = {one for one in incidents if one.kind in PASSING_KINDS} - set(kept)
        if self._record and incidents != earlier:
            self._record.save(incidents)
        mask = tuple(one for one in incidents if one.masked)
        if mask and may_raise and self._error:
            self._raised = tuple(one for one in mask if one.kind in PASSING_KINDS)
            raise self._error(sandbox.name, mask)

    async def look(self, sandbox: AsyncSandbox, *, may_raise: bool = True) -> None:
        """Asks the host for the mask, and records it."""
        try:
            await fetch_mask(sandbox)
        finally:
            self.record(sandbox, may_raise=False)
        self.record(sandbox, may_raise=may_raise)

    @asynccontextmanager
    async def watch(
        self, sandbox: AsyncSandbox, *, replaces_cancel: bool = False
    ) -> AsyncIterator[None]:
        """Records the mask after a call. A call that fails or is cancelled has brought no mask.

        With `replaces_cancel`, the error also replaces a cancellation, since a harness counts the
        end of its own time limit as the agent's failure.
        """
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            await self.look(sandbox, may_raise=replaces_cancel or isinstance(error, Exception))
            raise
        self.record(sandbox)

    @contextmanager
    def watch_blocking(self, sandbox: Sandbox) -> Iterator[None]:
        """The same for a blocking call."""
        try:
            yield
        except Exception:
            wait_for(self.look(sandbox._inner))
            raise
        self.record(sandbox)


async def fetch_mask(sandbox: AsyncSandbox) -> None:
    """Gives the handle the present mask, or else the incident `mask_unknown`."""
    if sandbox.masked and not sandbox._api.seen.has_passing_incident:
        return
    is_known = False
    try:
        # A scope of anyio cancels each further wait of its task.
        with anyio.move_on_after(LOOK_TIME_S, shield=True), suppress(TidepoolError):
            while (await sandbox.describe()).mask is None:
                await asyncio.sleep(LOOK_PAUSE_S)
            is_known = True
    finally:
        if not is_known:
            sandbox._api.seen.add([UNKNOWN_MASK])
