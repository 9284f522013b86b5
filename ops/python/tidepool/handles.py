"""The requests of one handle on a sandbox. They name the owner that the handle knows, and their
responses keep the handle's mask up to date.

`AsyncSandbox` makes a `SandboxApi`, and shares it with its files, commands and ports.
"""

import logging
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import httpx

from .api import Api
from .changes import REPLAYED_HEADER, Change
from .errors import ConflictError, MaskedError, TidepoolError
from .holdups import COUNTING_HEADER
from .incidents import (
    LOST_COMMAND,
    REPLAY_AFTER_CHANGE,
    UNKNOWN_MASK,
    Incident,
    SeenIncidents,
    parse_incidents,
)
from .owners import OWNER_HEADER
from .records import Json

# No owner has this name.
NO_OWNER = "-"
# A client with a shorter `retry_for` might not outlast the refusals of a host after its hang.
SHORTEST_COUNTING_RETRY_S = 5


class SandboxApi(Api):
    """Uses the connections of `base`."""

    def __init__(self, base: Api, sandbox_id: str) -> None:
        self.base = base
        self.hosts, self.watchdog, self.orphans = base.hosts, base.watchdog, base.orphans
        self.retry_for, self.raises_on_mask = base.retry_for, base.raises_on_mask
        self.has_answered = True
        self.owners, self.holdups = base.owners, base.holdups
        self.owner = NO_OWNER
        self._labels: Mapping[str, str] = {}
        self.seen = SeenIncidents(sandbox_id)
        self._id = sandbox_id
        self._mask_path = f"sandboxes/{sandbox_id}/mask"

    def __reduce__(self) -> tuple[object, ...]:
        return SandboxApi, (self.base, self._id), (self.owner, self.seen)

    def __setstate__(self, state: Any) -> None:
        self.owner, self.seen = state

    def list_headers(self) -> dict[str, str]:
        return {OWNER_HEADER: self.owner}

    def set_owner(self, owner: str) -> None:
        self.owner = owner
        self.owners.note_owner(self._id, owner)

    @contextmanager
    def _note_refusal(self) -> Iterator[None]:
        try:
            yield
        except ConflictError as error:
            if error.reason == "taken_over":
                self.owners.note_refusal(self._id, self.owner, self._labels)
            raise

    def note_holdup(self, since: float) -> None:
        self.holdups.add(self._id, since)

    def note_lost_command(self) -> None:
        self.seen.add([LOST_COMMAND])
        self.holdups.set_lost_command(self._id, True)

    async def tell_lost_command(self) -> None:
        """Masks the sandbox if any handle of this client has lost a command in that sandbox."""
        if self.holdups.has_lost_command(self._id):
            await self.add_to_mask(LOST_COMMAND)
            # Not before, since this call can be cancelled too.
            self.holdups.set_lost_command(self._id, False)

    def note_description(self, info: Json) -> None:
        self._labels = info.get("labels", self._labels)
        mask = parse_incidents(info, "mask")
        if "mask" in info:
            self.seen.note_present_mask(mask)
        self.seen.add(mask)

    @asynccontextmanager
    async def open(
        self, method: str, path: str, *, change: Change | None = None, **options: Any
    ) -> AsyncIterator[httpx.Response]:
        if path != self._mask_path:
            await self.tell_lost_command()
        if change and not change.key and not change.is_harmless:
            # It may take effect even if it fails.
            self.seen.note_change_without_key()
        options["headers"] = self.list_headers() | self.holdups.list_headers(self._id)
        if self.retry_for >= SHORTEST_COUNTING_RETRY_S:
            options["headers"][COUNTING_HEADER] = "true"
        if method == "GET":
            # A file that is missing is a result too.
            options["on_refusal"] = self._note_failed_read
        with self._note_refusal():
            async with self.base.open(method, path, change=change, **options) as response:
                self.holdups.note_delivery(self._id, options["headers"])
                await self._note_response(method, response, change)
                yield response

    async def _note_failed_read(self, response: httpx.Response) -> None:
        if "Tidepool-Masked" in response.headers:
            await self._note_response("GET", response, None)

    async def _note_response(
        self, method: str, response: httpx.Response, change: Change | None
    ) -> None:
        is_news = "Tidepool-Masked" in response.headers and not self.seen.is_masked
        if is_news or (method == "GET" and self.seen.has_passing_incident):
            info = await self.base.call("GET", f"sandboxes/{self._id}")
            self.note_description(info)
            if is_news and "mask" not in info:
                self.seen.add([UNKNOWN_MASK])
        if change and change.key:
            is_replay = response.headers.get(REPLAYED_HEADER) == "true"
            await self.note_key(change.key, is_replay=is_replay)

    async def note_key(self, key: str, *, is_replay: bool) -> tuple[Incident, ...]:
        """Masks a replay that comes too late for the state, and returns that incident."""
        if not (self.seen.use_key(key) and is_replay):
            return ()
        await self.add_to_mask(REPLAY_AFTER_CHANGE)
        return (REPLAY_AFTER_CHANGE,)

    async def add_to_mask(self, incident: Incident) -> None:
        """Gives forks and other handles an incident that only this handle has seen."""
        self.seen.add([incident])
        fields = {"kind": incident.kind, "masked": True, "message": incident.message}
        try:
            await self.call("POST", self._mask_path, json=fields, needs=self._id)
        except TidepoolError as error:
            message = "only this handle knows that sandbox %s is masked: %s"
            logging.getLogger("tidepool").warning(message, self.seen.name, error)

    def raise_if_masked(self) -> None:
        if self.raises_on_mask and self.seen.is_masked:
            raise MaskedError(self.seen.name, tuple(one for one in self.seen.all if one.masked))
