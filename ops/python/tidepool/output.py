"""Turns the lines of an exec's answers into events, and the events into a result.

`commands.py` and `sandbox.py` use this module.
"""

from base64 import b64decode
from collections.abc import AsyncIterable

from .errors import parse_error
from .records import ExecEvent, ExecResult, Exit, Json, Output, Started, Stream


class ExecProgress:
    """Drops the events and output that repeat when another host resumes a command."""

    def __init__(self) -> None:
        self._positions: dict[Stream, int] = {}
        self._has_gap = False

    def take_new(self, line: Json) -> ExecEvent | None:
        match line["type"]:
            case "started" if not (line.get("resumed") and self._positions):
                self._positions, self._has_gap = {"stdout": 0, "stderr": 0}, False
                return Started(line.get("pid"))
            case "stdout" | "stderr":
                return self._take_output(line["type"], line)
            case "exit":
                turn = line["turn"]
                follows = turn.get("checkpoint_follows")
                return Exit(
                    code=parse_status(line["status"]),
                    timed_out=line["status"] == "timed_out",
                    truncated=self._has_gap or line.get("truncated", False),
                    checkpoint=f"@{turn['turn']}" if follows else turn["checkpoint"],
                    diverged=turn.get("diverged"),
                    egress=tuple(turn.get("egress", ())),
                )
            case "error":
                raise parse_error(line["error"])
        return None

    def _take_output(self, stream: Stream, line: Json) -> Output | None:
        position = self._positions[stream]
        offset, data = line.get("offset", position), b64decode(line["data"])
        self._has_gap |= offset > position
        self._positions[stream] = max(position, offset + len(data))
        new = data[max(0, position - offset) :]
        return Output(stream, new) if new else None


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
    truncated = end.truncated or is_cut
    return ExecResult(
        end.code,
        end.timed_out,
        truncated,
        end.checkpoint,
        stdout,
        stderr,
        diverged=end.diverged,
        egress=end.egress,
    )
