"""Measures how long the requests of a handle have found no host that could answer them.

`api.py` reports each failure, and `handles.py` tells the sandbox with its next request. That also
covers a request that its caller has cancelled.
"""

import time

HEADER = "Tidepool-Waited"


class Holdup:
    """The time that no host knows of yet."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._counted_to = 0.0

    def add(self, since: float) -> None:
        """Counts the time from `since` until now. Parallel requests count their time once."""
        now = time.monotonic()
        self._seconds += max(0.0, now - max(since, self._counted_to))
        self._counted_to = now

    def list_headers(self) -> dict[str, str]:
        return {HEADER: str(int(self._seconds * 1000))} if self._seconds else {}

    def note_delivery(self, headers: dict[str, str]) -> None:
        """Forgets the time that a host has got with these headers."""
        if HEADER in headers:
            self._seconds = max(0.0, self._seconds - (int(headers[HEADER]) + 1) / 1000)
