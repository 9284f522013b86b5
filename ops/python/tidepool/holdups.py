"""Keeps what a client has lost while no host could answer, until the sandbox has been told.

`api.py` reports each failure, and `handles.py` tells the sandbox with the client's next request.
That also covers a request that its caller has cancelled, and a removal by labels.
"""

import time
from dataclasses import dataclass

HEADER = "Tidepool-Waited"
# With this header, a host leaves its own silence to the client, and refuses requests after a hang.
COUNTING_HEADER = "Tidepool-Counts-Waits"
# Sandboxes that expire never leave the table, so the oldest entries have to.
MAX_SANDBOXES = 100_000


def is_awaited(path: str) -> bool:
    """Returns whether a request holds the work of a sandbox up. A look or a renewal does not."""
    collection, *rest = path.split("/", 2)
    return collection == "sandboxes" and rest[1:] not in ([], ["renew"])


@dataclass
class Holdup:
    seconds: float = 0.0
    counted_to: float = 0.0
    has_lost_command: bool = False


class Holdups:
    """By the ids of sandboxes. A sandbox gets an entry only when one of its requests fails."""

    def __init__(self) -> None:
        self._all: dict[str, Holdup] = {}

    def _open(self, sandbox_id: str) -> Holdup:
        if len(self._all) >= MAX_SANDBOXES:
            self.forget(next(iter(self._all)))
        return self._all.setdefault(sandbox_id, Holdup())

    def add(self, sandbox_id: str, since: float) -> None:
        """Counts the time from `since` until now. Parallel requests count their time once."""
        own, now = self._open(sandbox_id), time.monotonic()
        own.seconds += max(0.0, now - max(since, own.counted_to))
        own.counted_to = now

    def list_headers(self, sandbox_id: str) -> dict[str, str]:
        own = self._all.get(sandbox_id)
        return {HEADER: str(int(own.seconds * 1000))} if own and own.seconds else {}

    def note_delivery(self, sandbox_id: str, headers: dict[str, str]) -> None:
        """Forgets the time that a host has got with these headers."""
        if HEADER in headers and (own := self._all.get(sandbox_id)):
            own.seconds = max(0.0, own.seconds - (int(headers[HEADER]) + 1) / 1000)

    def has_lost_command(self, sandbox_id: str) -> bool:
        return sandbox_id in self._all and self._all[sandbox_id].has_lost_command

    def set_lost_command(self, sandbox_id: str, is_untold: bool) -> None:
        self._open(sandbox_id).has_lost_command = is_untold

    def forget(self, sandbox_id: str) -> None:
        self._all.pop(sandbox_id, None)
