"""The inputs of one part of the benchmark."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benches.api import Api
from benches.daemons import run_host
from benches.machine import flush_disk
from figures import Figures
from launcher import wait_until
from workload import IMAGE

# Parts that take milliseconds vary more, and can afford more rounds.
QUICK_ROUNDS_FACTOR = 5
# Within so many seconds after its last read, a host has saved its read lists.
SAVE_READS_S = 3


@dataclass(frozen=True)
class Part:
    directory: Path
    """Empty at the start, and removed at the end."""
    binaries: Path
    workload_root: Path
    rounds: int
    scale: float
    figures: Figures

    @property
    def quick_rounds(self) -> int:
        return self.rounds * QUICK_ROUNDS_FACTOR

    @contextmanager
    def run_host(self) -> Iterator[Api]:
        """Runs a host with its own store, and with the image of the workload."""
        with run_host(self.binaries, self.directory / "host") as api:
            api.import_image(IMAGE, self.workload_root)
            yield api

    def wait_for_calm(self, api: Api) -> None:
        """The deletion of an earlier instance would slow down whichever start comes next."""
        trash = api.socket_path.parent / "state/trash"
        wait_until("the host has deleted removed files", lambda: not any(trash.iterdir()))
        flush_disk(self.directory)
