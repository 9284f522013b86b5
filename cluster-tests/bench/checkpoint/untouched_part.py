"""The part that times `true` beside real servers, with and without `skip_untouched_servers`."""

import time
from collections import Counter
from pathlib import Path
from statistics import mean, median

from benches.api import Api, Turn
from benches.daemons import run_host
from benches.machine import flush_disk
from benches.programs import PROGRAMS, start_program
from idle_part import THINKING_S
from part import Part

SERVERS = ["postgres", "vite", "chromium"]
SESSION = Path(__file__).with_name("vite-session.txt")
TURNS_PER_ROUND = 3
# With the option, three rounds have to outlast the start of Chromium and the life of a dump.
SKIPPING_TURNS_PER_ROUND = 12
SESSION_THINKING_S = 3


def measure_untouched_turns(part: Part, root: Path, names: list[str]) -> None:
    with run_host(part.binaries, part.directory / "host") as api:
        api.import_image("programs", root)
        flush_disk(part.directory)
        pairs = [
            (time_turns(part, api, name, skips=True), time_turns(part, api, name, skips=False))
            for name in names
            if name in SERVERS
        ]
        if pairs:
            untouched, dumped = max(pairs, key=lambda pair: pair[0] / pair[1])
            part.figures.add("untouched_turn_worst_ms", untouched)
            part.figures.add("dumped_turn_worst_ms", dumped)
        if "vite" in names:
            replay_session(part, api)


def time_turns(part: Part, api: Api, name: str, *, skips: bool) -> float:
    """Returns the median of all turns, including those that dump in spite of the option."""
    figure = f"{'untouched' if skips else 'dumped'}_turn_{name}"
    start_program(api, name, skip_untouched_servers=skips)
    count = part.rounds * (SKIPPING_TURNS_PER_ROUND if skips else TURNS_PER_ROUND)
    turns = take_turns(api, name, [["true"]] * count, THINKING_S)
    for turn in turns:
        part.figures.add(f"{figure}_ms", turn.committed_ms - turn.began_ms)
    part.figures.add(f"{figure}_mean_ms", mean(part.figures.samples[f"{figure}_ms"]))
    if skips:
        note_outcomes(part, figure, turns)
    check_restore_and_forget(api, name)
    return median(part.figures.samples[f"{figure}_ms"])


def replay_session(part: Part, api: Api) -> None:
    """The text before the first prompt describes the recording."""
    scripts = SESSION.read_text().split("\n$ ")[1:]
    commands = [["bash", "-c", f"cd /workspace/app\n{script}\ntrue"] for script in scripts]
    start_program(api, "vite", skip_untouched_servers=True)
    note_outcomes(part, "untouched_session", take_turns(api, "vite", commands, SESSION_THINKING_S))
    check_restore_and_forget(api, "vite")


def take_turns(api: Api, name: str, commands: list[list[str]], thinking_s: int) -> list[Turn]:
    turns = []
    for argv in commands:
        time.sleep(thinking_s)
        turns.append(api.exec(name, *argv))
        api.check_processes_saved(name)
    return turns


def note_outcomes(part: Part, figure: str, turns: list[Turn]) -> None:
    outcomes = Counter(map(describe_outcome, turns))
    part.figures.add(f"{figure}_spared_percent", 100 * outcomes["spared"] / len(turns))
    listed = "; ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common())
    part.figures.notes.append(f"{figure}: {listed}")


def describe_outcome(turn: Turn) -> str:
    evidence = turn.info["evidence"]
    if any(line.startswith("untouched servers") for line in evidence["processes"]):
        return "spared"
    if turn.info["verdict"] in ("clean", "files"):
        return "needed no dump anyway"
    return f"dumped ({evidence['reasons'][0]})"


def check_restore_and_forget(api: Api, name: str) -> None:
    api.work(f"sandboxes/{name}/restore", {"force": True})
    api.exec(name, "bash", "-ec", PROGRAMS[name].check)
    api.forget(name)
