"""Incidents: what the machine did to a sandbox. Each result lists them, and a handle sums them up.

`records.py`, `output.py` and `handles.py` use this module.
"""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Incident:
    kind: str
    """Such as `processes_lost`, `host_freeze` or `failover`. Later releases may add kinds."""
    masked: bool
    """It may have changed a result."""
    message: str
    duration_ms: int | None = None


def parse_incidents(fields: Mapping[str, Any], name: str = "incidents") -> tuple[Incident, ...]:
    """Reads the incidents of a turn or a restore, or a mask."""
    return tuple(
        Incident(one["kind"], one["masked"], one["message"], one.get("duration_ms"))
        for one in fields.get(name, ())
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
LOST_OUTPUT = Incident(
    "output_lost", True, "output of the command was lost while its host did not read it"
)
REPLAY_AFTER_CHANGE = Incident(
    "replay", True, "a used key has replayed its result after a new change without a key"
)
LOST_COMMAND = Incident(
    "changes_lost", True, "a command was cancelled after its host was lost, and did not run again"
)
UNKNOWN_MASK = Incident("mask_unknown", True, "the host could not look for incidents in time")
# A later mask without these kinds proves that they are over.
PASSING_KINDS = (UNKNOWN_MASK.kind, "model_unreachable")


class SeenIncidents:
    """The incidents in all results that one handle of a sandbox has got, and the handle's keys."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.all: tuple[Incident, ...] = ()
        self._keys: set[str] = set()
        self._has_changed_without_key = False

    @property
    def is_masked(self) -> bool:
        return any(incident.masked for incident in self.all)

    @property
    def has_passing_incident(self) -> bool:
        return any(incident.kind in PASSING_KINDS for incident in self.all)

    def note_present_mask(self, mask: Iterable[Incident]) -> None:
        """Forgets the passing incidents that the sandbox's present mask lacks."""
        over = set(PASSING_KINDS) - {incident.kind for incident in mask}
        self.all = tuple(incident for incident in self.all if incident.kind not in over)

    def note_change_without_key(self) -> None:
        self._has_changed_without_key = True

    def use_key(self, key: str) -> bool:
        """Returns whether this is the key's first use, and follows a change without a key."""
        is_first = key not in self._keys
        self._keys.add(key)
        return is_first and self._has_changed_without_key

    def begin_anew(self, rollback_key: str | None) -> None:
        """Forgets the incidents after a rollback. With a used key, that has done nothing."""
        if rollback_key not in self._keys:
            self.all = ()

    def add(self, incidents: Iterable[Incident]) -> None:
        for incident in incidents:
            if incident.masked and not any(o.masked and o.kind == incident.kind for o in self.all):
                message = "the results of sandbox %s are masked: %s"
                logging.getLogger("tidepool").warning(message, self.name, incident.message)
            self.all = merge_incidents(self.all, [incident])
