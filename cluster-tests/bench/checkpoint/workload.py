"""The server of workload.c in a sandbox. Every response is checked against the writes so far."""

from dataclasses import dataclass
from pathlib import Path

from benches.api import Api, Turn
from benches.machine import BenchError, run

BINARY = "/workload"
IMAGE = "workload"
PORT = 7000
PAGE_BYTES = 4096
WRITTEN_SHARE = 0.05


@dataclass(frozen=True)
class Heap:
    bytes: float

    @property
    def pages(self) -> int:
        return max(int(self.bytes / PAGE_BYTES), 1)

    @property
    def written_pages(self) -> int:
        """The pages that change between two dumps."""
        return max(int(self.pages * WRITTEN_SHARE), 1)


def build_root(root: Path) -> None:
    """Makes a root file system that has only the workload."""
    for directory in ("dev", "etc", "proc", "sys", "tmp"):
        (root / directory).mkdir(parents=True)
    source = Path(__file__).with_name("workload.c")
    run("gcc", "-O2", "-Wall", "-static", "-o", root / BINARY.lstrip("/"), source)


@dataclass
class Server:
    api: Api
    sandbox: str
    written: int = 0

    @classmethod
    def start(cls, api: Api, name: str, heap: Heap) -> "Server":
        limit = int(2 * heap.bytes) + (512 << 20)
        sandbox = api.create(name, IMAGE, memory_bytes=limit, require_processes=True)
        api.exec(sandbox, BINARY, "serve", str(heap.pages))
        return cls(api, sandbox)

    def ask(self, request: str) -> Turn:
        turn = self.api.exec(self.sandbox, BINARY, "ask", request)
        self.check_response(turn.output)
        return turn

    def write(self, pages: int) -> Turn:
        """Writes pages in a turn, whose checkpoint has to hold them."""
        self.written += pages
        turn = self.ask(f"write {pages}")
        if turn.info["verdict"] not in ("processes", "full"):
            raise BenchError(f"a turn that wrote memory has the verdict {turn.info['verdict']}")
        return turn

    def write_between_turns(self, pages: int) -> None:
        self.written += pages
        self.check_response(self.api.ask_port(self.sandbox, PORT, f"write {pages}"))

    def check_response(self, response: str) -> None:
        if response.split()[:1] != [str(self.written)]:
            raise BenchError(f"after {self.written} written pages, the response is {response!r}")


def measure_durable_ms(turn: Turn) -> float:
    """Returns the time of a turn until its commit, without the server's own work."""
    return turn.committed_ms - turn.began_ms - int(turn.output.split()[1]) / 1000
