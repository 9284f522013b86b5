"""The owners that a client's handles know, so that its removals by label obey a take-over.

`handles.py` keeps the table up to date, and `AsyncClient.remove_sandboxes` asks it.
"""

from collections.abc import Iterable, Mapping

from .errors import ConflictError
from .records import Json

OWNER_HEADER = "Tidepool-Owner"
# Sandboxes that expire never leave the table, so the oldest entries have to.
MAX_SANDBOXES = 100_000


class KnownOwners:
    """For each sandbox, the owner that the client's newest handle knows."""

    def __init__(self) -> None:
        self._owners: dict[str, str] = {}
        # The labels of the sandboxes that have refused this handle. They may be gone by now.
        self._lost: dict[str, Mapping[str, str]] = {}

    def note_owner(self, sandbox_id: str, owner: str) -> None:
        self.forget(sandbox_id)
        self._owners[sandbox_id] = owner
        if len(self._owners) > MAX_SANDBOXES:
            self.forget(next(iter(self._owners)))

    def note_refusal(self, sandbox_id: str, owner: str, labels: Mapping[str, str]) -> None:
        if self._owners.get(sandbox_id) == owner:
            self._lost[sandbox_id] = labels

    def forget(self, sandbox_id: str) -> None:
        self._owners.pop(sandbox_id, None)
        self._lost.pop(sandbox_id, None)

    def list_headers(self, sandbox_id: str) -> dict[str, str]:
        owner = self._owners.get(sandbox_id)
        return {OWNER_HEADER: owner} if owner else {}

    def check_labels(self, labels: Mapping[str, str], found: Iterable[Json]) -> None:
        """Raises if another client has taken over a sandbox with `labels` from this client.

        The other sandboxes with these labels may then be new ones of that other client.
        """
        taken = [own for own, theirs in self._lost.items() if labels.items() <= theirs.items()]
        for info in found:
            known = self._owners.get(info["id"])
            if known and (info.get("owner") or known) != known:
                taken.append(info["name"])
        if taken:
            error = ConflictError(
                f"another client has taken {taken[-1]} over, so this client removes no sandbox "
                "with these labels; leave them to that client"
            )
            error.reason = "taken_over"
            raise error
