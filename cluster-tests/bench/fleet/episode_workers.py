"""A trainer's worker processes, for the twins. A killed worker starts again.

`episodes.py` runs this program with an interpreter that has the Python client. The directory in its
argument has `task.json`, and gets a file for each worker and each episode.
"""

import fcntl
import importlib
import json
import multiprocessing
import multiprocessing.connection
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import tidepool
from tidepool.blocking import wait_for

from harnesses import Harness, list_usable_removals
from plans import Assignment, parse_assignment

# Most of them sleep, or wait for their turn to begin an episode.
WORKERS = 36


def save(file: Path, document: object) -> None:
    (draft := file.with_suffix(".new")).write_text(json.dumps(document))
    draft.replace(file)


def wait_for_turn(directory: Path, gap_s: float) -> None:
    """Spaces the starts of all workers. In a burst, undisturbed episodes would mask each other."""
    with (directory / "turn").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        time.sleep(gap_s)


def run_episode(
    clients: dict[bool, tidepool.AsyncClient], directory: Path, gap_s: float, own: Assignment
) -> None:
    start, end = (directory / f"{own.name}.{suffix}" for suffix in ("start", "end"))
    (directory / f"{os.getpid()}.worker").touch()
    if not start.exists():
        wait_for_turn(directory, gap_s)
        save(start, {"began": time.time()})

    def note_host(host: str | None) -> None:
        save(start, {"host": host} | json.loads(start.read_text()))

    client = clients[own.episode.recipe == "error"]
    if not end.exists():
        outcome = wait_for(Harness(client, own).play(note_host))
        save(end, outcome | json.loads(start.read_text()) | {"ended": time.time()})
    # A removal frees the keys, so it comes after the outcome is saved.
    wait_for(client.remove_sandboxes(labels={"episode": own.name}))


def add_masks_of_removals(client: tidepool.AsyncClient, ends: list[Path]) -> None:
    outcomes = {end: json.loads(end.read_text()) for end in ends}
    ids = {outcome["sandbox"] for outcome in outcomes.values()}
    usable = wait_for(list_usable_removals(client, ids))
    for end, outcome in outcomes.items():
        save(end, outcome | {"masked": outcome["sandbox"] not in usable})


def run_forked(run: Callable[[Assignment], None], episodes: list[Assignment]) -> None:
    context = multiprocessing.get_context("fork")
    finished = context.RawArray("i", WORKERS)

    def work(number: int) -> None:
        for episode in episodes[number::WORKERS][finished[number] :]:
            run(episode)
            finished[number] += 1

    workers = {number: context.Process(target=work, args=[number]) for number in range(WORKERS)}
    for worker in workers.values():
        worker.start()
    while workers:
        multiprocessing.connection.wait([worker.sentinel for worker in workers.values()])
        for number, worker in list(workers.items()):
            if worker.exitcode == -signal.SIGKILL:
                workers[number] = context.Process(target=work, args=[number])
                workers[number].start()
            elif worker.exitcode is not None:
                del workers[number]


def main(directory: Path) -> None:
    task = json.loads((directory / "task.json").read_text())
    episodes = [parse_assignment(fields) for fields in task["episodes"]]
    clients = {
        raises: tidepool.AsyncClient(task["hosts"], raise_on_mask=raises)
        for raises in (False, True)
    }
    # The workers get a client that has been used.
    wait_for(clients[False].list_sandboxes())
    run = partial(run_episode, clients, directory, task["gap_s"])
    if task["uses_ray"]:
        ray = importlib.import_module("ray")
        ray.init(num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1")
        remote = ray.remote(max_retries=-1)(lambda episode: run(episode))
        ray.get([remote.remote(episode) for episode in episodes])
    else:
        run_forked(run, episodes)
    names = [own.name for own in episodes if own.episode.recipe == "event"]
    add_masks_of_removals(clients[False], [directory / f"{name}.end" for name in names])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
