"""Finds the processes of sandboxes, for tests and benchmarks that kill a whole machine."""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path


def list_sandbox_pids(ids: Collection[str]) -> list[int]:
    """Lists the processes in the cgroups of the sandboxes with these ids."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            cgroups = (process / "cgroup").read_text()
            if any(f"/{sandbox}-" in cgroups for sandbox in ids):
                pids.append(int(process.name))
    return pids
