"""The log of a sandbox: the output of its commands and servers. `sandbox.py` calls this."""

import warnings
from base64 import b64decode
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import TypedDict

from .api import Api
from .errors import NotFoundError
from .records import Json, Stream


class LogOptions(TypedDict, total=False):
    tail: int | None
    """Only so many of the last lines."""
    since_ms: int | None
    """Only output from this time on, in milliseconds since the Unix epoch."""
    key: str | None
    """Only the output of the command with this key, and of the processes that it has started."""
    service: str | None
    """Only the output of the program of this service of a group."""


@dataclass(frozen=True)
class LogEntry:
    """A piece of output. It may begin and end within a line."""

    time_ms: int
    key: str
    stream: Stream
    data: bytes


@dataclass(frozen=True)
class Log:
    entries: list[LogEntry]
    """Oldest first."""
    notes: list[str]
    """Sentences for people about output that the log lacks."""

    @property
    def text(self) -> str:
        """Both streams, in the order of their entries."""
        return b"".join(entry.data for entry in self.entries).decode(errors="replace")


def parse_log(page: Json) -> Log:
    entries = [
        LogEntry(
            e["time_ms"], e["key"], "stderr" if e["is_stderr"] else "stdout", b64decode(e["data"])
        )
        for e in page["entries"]
    ]
    return Log(entries, page.get("notes", []))


async def fetch_page(api: Api, sandbox_id: str, query: Json) -> Json:
    params = {name: value for name, value in query.items() if value is not None}
    page: Json = await api.call("GET", f"sandboxes/{sandbox_id}/logs", params=params)
    return page


async def follow_pages(api: Api, sandbox_id: str, query: Json) -> AsyncGenerator[LogEntry, None]:
    page = await fetch_page(api, sandbox_id, query)
    while True:
        log = parse_log(page)
        for note in log.notes:
            warnings.warn(note, stacklevel=2)
        for entry in log.entries:
            yield entry
        if page["is_stopped"]:
            return
        try:
            page = await fetch_page(api, sandbox_id, query | {"after": page["next"], "wait": True})
        except NotFoundError:
            return
