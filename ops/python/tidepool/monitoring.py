"""Conditions and events: their records, and the stream of events. `client.py` calls this."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import Literal

from .api import Api, Retry, describe_cut_answer, read_lines
from .errors import TidepoolError, parse_error
from .records import Json, parse_record

# A host sends a line every 10 s.
LONGEST_SILENCE_S = 25


@dataclass(frozen=True)
class Condition:
    """A state of the cluster that needs a person."""

    kind: str
    severity: Literal["warning", "critical"]
    subject: str
    message: str
    remedy: str
    count: int


@dataclass(frozen=True)
class Health:
    state: Literal["ok", "warning", "critical"]
    conditions: list[Condition]


@dataclass(frozen=True)
class Event:
    """An entry of the event log."""

    seq: int
    id: str
    time_ms: int
    kind: str
    actor: str
    host: str | None
    sandbox: str | None
    sandbox_id: str | None
    message: str
    details: dict[str, str]
    steps: dict[str, int]
    """The time of each step of a failover or a move, in their order."""
    labels: dict[str, str] = field(default_factory=dict)
    """Those of its sandbox."""


@dataclass(frozen=True)
class EventPage:
    events: list[Event]
    """Oldest first."""
    next_after: int
    next_before: int | None
    missed: int
    """So many events behind `after` are no longer in the log."""


class MissedEventsError(TidepoolError):
    """Events have left the log unread. The oldest one that is left follows `after`."""

    def __init__(self, count: int, after: int) -> None:
        super().__init__(f"{count} events have left the log; follow it from after={after}")
        self.count = count
        self.after = after


def parse_health(fields: Json) -> Health:
    return Health(fields["state"], [parse_record(Condition, c) for c in fields["conditions"]])


def parse_event(fields: Json) -> Event:
    steps = {step["name"]: step["time_ms"] for step in fields.get("steps", [])}
    return replace(
        parse_record(Event, {"labels": {}} | fields), details=fields.get("details", {}), steps=steps
    )


def parse_page(fields: Json) -> EventPage:
    events = [parse_event(event) for event in fields["events"]]
    return EventPage(
        events, fields["next_after"], fields.get("next_before"), fields.get("missed", 0)
    )


def build_query(**parameters: str | int | None) -> dict[str, str | int]:
    return {name: value for name, value in parameters.items() if value is not None}


async def follow_log(
    api: Api, after: int | None, filters: dict[str, str | int]
) -> AsyncGenerator[Event, None]:
    """Yields events for ever. After a break, the next host goes on behind the last one."""
    retry = Retry(api, "")
    while True:
        query = build_query(after=after) | filters
        has_worked = False
        async with (
            retry,
            api.open("GET", "events/stream", params=query) as response,
            aclosing(read_lines(response)) as lines,
        ):
            retry.note_progress()
            while True:
                try:
                    line = await asyncio.wait_for(anext(lines), LONGEST_SILENCE_S)
                except (StopAsyncIteration, TimeoutError):
                    raise describe_cut_answer("the stream of events broke off") from None
                match line:
                    case {"type": "position", "after": position}:
                        after, has_worked = position, True
                    case {"type": "event", "event": event}:
                        after = event["seq"]
                        yield parse_event(event)
                    case {"type": "missed", "count": count}:
                        raise MissedEventsError(count, (after or 0) + count)
                    case {"type": "error", "error": error}:
                        raise parse_error(error)
        if has_worked:
            # Each outage gets the whole time for retries.
            retry = Retry(api, "")
