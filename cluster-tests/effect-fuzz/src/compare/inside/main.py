"""The program whose observations are compared. Usage: main.py SEED AREA...

It stays in the background, and takes a turn for each request on a fifo.
"""

import os
import random
import sys
import traceback
from collections.abc import Iterator

from area import Area
from calls import Calls
from files import Files
from memory import Memory
from processes import Processes
from sockets import Tcp, Unix

AREAS = {
    "files": Files,
    "processes": Processes,
    "tcp": Tcp,
    "unix": Unix,
    "memory": Memory,
    "calls": Calls,
}
OPERATIONS_PER_TURN = 8


def take_turn(rng: random.Random, areas: dict[str, Area]) -> Iterator[str]:
    """Observes first, so that no operation covers up what a restore has changed."""
    for name, area in areas.items():
        yield from (f"{name}: {what} is {seen}" for what, seen in area.observe().items())
    for name in rng.choices(list(areas), k=OPERATIONS_PER_TURN):
        yield f"{name}: {areas[name].run_operation()}"


def main() -> None:
    home = os.path.dirname(os.path.abspath(__file__))
    for fifo in ("request", "response"):
        os.mkfifo(f"{home}/{fifo}")
    if os.fork():
        return
    os.setsid()
    os.chdir("/")
    rng = random.Random(int(sys.argv[1]))
    areas: dict[str, Area] = {name: AREAS[name](rng) for name in sys.argv[2:]}
    while True:
        with open(f"{home}/request") as request:
            request.read()
        lines: list[str] = []
        try:
            lines.extend(take_turn(rng, areas))
        except Exception:
            lines.append(f"crashed: {traceback.format_exc()!r}")
        with open(f"{home}/response", "w") as response:
            print(*lines, "end of turn", sep="\n", file=response)


main()
