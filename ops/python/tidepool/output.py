"""Turns the lines of an exec's answers into events, and the events into a result.

`commands.py` and `sandbox.py` use this module.
"""

from base64 import b64decode
from collections.abc import AsyncIterable

from .errors import parse_error
from .incidents import UNDONE_RUN, describe_second_run, merge_incidents, parse_incidents
from .records import (
    ExecEvent,
    ExecResult,
    Exit,
    Json,
    Output,
    Started,
    Stream,
    TurnInfo,
    parse_record,
)
from .repeats import StreamProgress


class ExecProgress:
    """Joins the answers for one command. Output goes on where it stopped, or a `Started` voids it.

    Repeated output is dropped only if it equals the bytes that the reader has.
    """

    def __init__(self, *, is_saved: bool = False) -> None:
        # A checkpoint holds the command, so only a rollback can make it start again.
        self._is_saved = is_saved
        self._was_undone = False
        self._pid: int | None = None
        self._streams: dict[Stream, StreamProgress] = {}
        # Voided output that the new run has not repeated yet. It only decides `_has_changed`.
        self._voided: dict[Stream, StreamProgress] = {}
        # The parts of the present answer while it repeats output, each with its end.
        self._order: list[tuple[Stream, int]] = []
        self._has_changed = False
        self._is_replay = False
        self._has_run_again = False

    def take_new(self, line: Json) -> list[ExecEvent]:
        match line["type"]:
            case "started":
                return self._take_start(line)
            case "stdout" | "stderr":
                return self._take_output(line["type"], line)
            case "exit":
                events = self._restart_output() if self._is_behind() else []
                return [*events, self._parse_exit(line)]
            case "error":
                raise parse_error(line["error"])
        return []

    @property
    def has_gap(self) -> bool:
        return any(progress.has_gap for progress in self._streams.values())

    def _is_behind(self) -> bool:
        return any(progress.is_behind for progress in self._streams.values())

    def _take_start(self, line: Json) -> list[ExecEvent]:
        self._pid = line.get("pid")
        self._is_replay, self._order = line.get("replayed", False), []
        for progress in [*self._streams.values(), *self._voided.values()]:
            progress.rewind()
        if line.get("resumed") and self._streams:
            return []
        self._has_run_again |= bool(self._streams) and not self._is_replay
        # A later start may only say that the output has changed.
        if self._is_saved and not self._streams:
            self._was_undone = not (self._is_replay or line.get("resumed", False))
        # Output that is still void begins with the newer output, and is longer.
        voided = self._streams | self._voided
        self._voided = {stream: old for stream, old in voided.items() if old.is_behind}
        self._streams = {"stdout": StreamProgress(), "stderr": StreamProgress()}
        output_changed = line.get("output_changed", False)
        self._has_changed |= output_changed
        origin = {name: line.get(name, False) for name in ("replayed", "resumed", "inherited")}
        return [Started(self._pid, output_changed=output_changed, **origin)]

    def _take_output(self, stream: Stream, line: Json) -> list[ExecEvent]:
        progress = self._streams[stream]
        offset, data = line.get("offset", progress.position), b64decode(line["data"])
        if self._order and self._order[-1][0] == stream:
            self._order.pop()
        self._order.append((stream, offset + len(data)))
        if (new := progress.take(offset, data)) is None:
            return self._restart_output()
        if not self._is_behind():
            self._order.clear()
            for progress in self._streams.values():
                progress.drop_held()
        if old := self._voided.get(stream):
            differs = old.take(offset, data) is None
            self._has_changed |= differs
            if differs or not old.is_behind:
                del self._voided[stream]
        return [Output(stream, new)] if new else []

    def _restart_output(self) -> list[ExecEvent]:
        self._has_changed = True
        held = {stream: progress.restart() for stream, progress in self._streams.items()}
        events: list[ExecEvent] = [Started(self._pid, output_changed=True)]
        for stream, end in self._order:
            rest = held[stream]
            if (length := end - rest.offset) > 0:
                events.append(Output(stream, bytes(rest.data[:length])))
                rest.drop_front(length)
        return events

    def _parse_exit(self, line: Json) -> Exit:
        turn = line["turn"]
        has_changed = self._has_changed or bool(self._voided)
        incidents = parse_incidents(turn)
        if has_changed or self._has_run_again:
            incidents = merge_incidents(incidents, [describe_second_run(has_changed=has_changed)])
        if self._was_undone:
            incidents = merge_incidents(incidents, [UNDONE_RUN])
        return Exit(
            code=parse_status(line["status"]),
            timed_out=line["status"] == "timed_out",
            truncated=self.has_gap or line.get("truncated", False),
            checkpoint=f"@{turn['turn']}" if turn.get("checkpoint_follows") else turn["checkpoint"],
            diverged=turn.get("diverged"),
            egress=tuple(turn.get("egress", ())),
            output_changed=has_changed or line.get("output_changed", False),
            replayed=self._is_replay,
            turn=parse_record(TurnInfo, turn),
            incidents=incidents,
            mask=parse_incidents(turn, "mask"),
            masked=any(incident.masked for incident in incidents),
        )


def parse_status(status: str | dict[str, int]) -> int:
    if isinstance(status, str):
        return 124
    return status["code"] if "code" in status else 128 + status["signal"]


async def collect_result(events: AsyncIterable[ExecEvent], max_output: int | None) -> ExecResult:
    """Keeps the last `max_output` bytes of each stream."""
    async for event in events:
        match event:
            case Started():
                kept, is_cut = {"stdout": bytearray(), "stderr": bytearray()}, False
            case Output(stream, data):
                kept[stream] += data
                if max_output is not None and len(kept[stream]) > max_output:
                    del kept[stream][: len(kept[stream]) - max_output]
                    is_cut = True
            case Exit():
                end = event
    stdout, stderr = map(bytes, kept.values())
    fields: Json = vars(end) | {"truncated": end.truncated or is_cut}
    return ExecResult(**fields, stdout=stdout, stderr=stderr)
