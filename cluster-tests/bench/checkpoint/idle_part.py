"""The part that times `true` beside real programs, on an earlier daemon and on this one."""

import time
from contextlib import ExitStack
from pathlib import Path

from benches.api import Api
from benches.daemons import run_host
from benches.machine import BenchError, flush_disk
from benches.programs import PROGRAMS, start_program
from part import Part

# The time for which a program runs by itself before each turn, as while a model thinks.
THINKING_S = 1


def time_idle_turn(api: Api, name: str) -> float:
    time.sleep(THINKING_S)
    turn = api.exec(name, "true")
    api.check_processes_saved(name)
    return turn.committed_ms - turn.began_ms


def measure_idle_turns(part: Part, root: Path, before: Path | None, names: list[str]) -> None:
    with ExitStack() as stack:
        api = stack.enter_context(run_host(part.binaries, part.directory / "after"))
        old = stack.enter_context(run_host(before, part.directory / "before")) if before else None
        for host in filter(None, (api, old)):
            host.import_image("programs", root)
        flush_disk(part.directory)
        for name in names:
            measure_program(part, name, api, old)


def measure_program(part: Part, name: str, api: Api, old: Api | None) -> None:
    start_program(api, name)
    compares = True
    for number in range(part.rounds):
        if old and compares:
            try:
                if number == 0:
                    start_program(old, name)
                part.figures.add(f"idle_turn_{name}_before_ms", time_idle_turn(old, name))
            except BenchError as error:
                # An earlier daemon may be unable to checkpoint the program at all.
                part.figures.notes.append(f"the earlier daemon failed beside {name}: {error}")
                compares = False
        part.figures.add(f"idle_turn_{name}_ms", time_idle_turn(api, name))
    api.exec(name, "bash", "-ec", PROGRAMS[name].check)
    for host in filter(None, (api, old)):
        for sandbox in host.call("GET", "sandboxes"):
            host.forget(sandbox["id"])
