"""Incidents: what the machine did to a sandbox. Each result lists them, and a handle sums them up.

`records.py`, `output.py` and `sandbox.py` use this module.
"""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Incident:
    kind: str
    """`processes_lost`, `host_memory_kill`, `host_freeze`, `failover`, `second_run`, `clock_jump`
    or `replay`. Later releases may add kinds."""
    masked: bool
    """It may have changed a result."""
    message: str
    duration_ms: int | None = None


def parse_incidents(fields: Mapping[str, Any]) -> tuple[Incident, ...]:
    """Reads the incidents of a turn or a restore."""
    return tuple(
        Incident(one["kind"], one["masked"], one["message"], one.get("duration_ms"))
        for one in fields.get("incidents", ())
    )


def merge_incidents(*lists: Iterable[Incident]) -> tuple[Incident, ...]:
    """Keeps the last incident of each kind, unless only an earlier one is masked."""
    by_kind: dict[str, Incident] = {}
    for new in (incident for incidents in lists for incident in incidents):
        if new.masked or not (new.kind in by_kind and by_kind[new.kind].masked):
            by_kind[new.kind] = new
    return tuple(by_kind.values())


def describe_second_run(*, has_changed: bool) -> Incident:
    """Only the client knows that a command had begun, if the host that it asked is lost."""
    outcome = ", and its output differs" if has_changed else ""
    return Incident("second_run", has_changed, f"the command ran again after a restore{outcome}")


UNDONE_RUN = Incident(
    "second_run", True, "the first run of the command was undone, and it ran again"
)


class SeenIncidents:
    """The incidents in all results that one handle of a sandbox has got."""

    def __init__(self, sandbox: str) -> None:
        self._sandbox = sandbox
        self.all: tuple[Incident, ...] = ()
        self._rollback_keys: set[str] = set()

    def begin_anew(self, rollback_key: str | None) -> None:
        """Forgets the incidents after a rollback. With a used key, that has done nothing."""
        if rollback_key not in self._rollback_keys:
            self.all = ()
        if rollback_key:
            self._rollback_keys.add(rollback_key)

    def add(self, incidents: Iterable[Incident]) -> None:
        for incident in incidents:
            if incident.masked and incident not in self.all:
                message = "the results of sandbox %s are masked: %s"
                logging.getLogger("tidepool").warning(message, self._sandbox, incident.message)
            self.all = merge_incidents(self.all, [incident])
