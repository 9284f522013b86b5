"""Keeps in the cache when each subject has passed or failed, which decides CI's order."""

import hashlib
import json
import os
from dataclasses import asdict
from pathlib import Path

from choose import Record
from table import ROOT, Subject


def locate_records() -> Path:
    return Path(os.environ["TIDEPOOL_CACHE"], "subjects.json")


def read_records() -> dict[str, Record]:
    """A missing or damaged file only costs the order, so it counts as a new machine."""
    try:
        fields = json.loads(locate_records().read_text())
        return {name: Record(**record) for name, record in fields.items()}
    except (OSError, ValueError, TypeError, AttributeError):
        return {}


def write_record(name: str, record: Record) -> None:
    records = read_records() | {name: record}
    partial = locate_records().with_suffix(f".{os.getpid()}")
    partial.write_text(json.dumps({key: asdict(value) for key, value in records.items()}, indent=1))
    partial.replace(locate_records())


def digest_paths(subject: Subject) -> str:
    """Hashes contents, because a new clone has new times and a tarball has no history."""
    digest = hashlib.sha256()
    roots = [match for pattern in subject.paths for match in ROOT.glob(pattern)]
    for path in sorted({path for root in roots for path in [root, *root.rglob("*")]}):
        name = path.relative_to(ROOT)
        if path.is_file() and {"__pycache__", "node_modules"}.isdisjoint(name.parts):
            digest.update(bytes(name) + b"\0" + path.read_bytes())
    return digest.hexdigest()
