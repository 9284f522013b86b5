"""Describes a changing request, so that a program which starts again does not repeat its change.

`api.py` sends the headers, and `handles.py` masks a replay that follows a change without a key.
"""

import hashlib
import json
from dataclasses import dataclass
from typing import IO
from urllib.parse import quote

KEY_HEADER = "Idempotency-Key"
REPLAYED_HEADER = "Tidepool-Replayed"


@dataclass(frozen=True)
class Change:
    key: str | None
    """The caller's own key."""
    arguments: object = None
    """The host refuses a used key with other arguments. None if the request has its own field for
    the key."""
    is_harmless: bool = False
    """Repeating it takes back nothing that a later call has done."""

    def __post_init__(self) -> None:
        check_key(self.key)

    def list_headers(self) -> dict[str, str]:
        if not self.key or self.arguments is None:
            return {}
        digest = hashlib.sha256(json.dumps(self.arguments, sort_keys=True).encode()).hexdigest()
        return {KEY_HEADER: quote(self.key, safe="/:"), "Tidepool-Fingerprint": digest}


def check_key(key: str | None) -> None:
    """The number 0 would silently count as no key."""
    if key is not None and not isinstance(key, str):
        raise TypeError(f"a key is a string, not {key!r}")


def digest_file(file: IO[bytes]) -> str:
    file.seek(0)
    digest = hashlib.sha256()
    while piece := file.read(1 << 20):
        digest.update(piece)
    return digest.hexdigest()
