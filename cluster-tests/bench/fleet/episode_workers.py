"""A trainer's worker processes, for the part `episodes`. A killed worker starts again.

`episodes.py` runs this program with an interpreter that has the Python client. The directory in its
argument has `task.json`, and gets a file for each worker and each episode.
"""

import importlib
import json
import multiprocessing
import multiprocessing.connection
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import tidepool

WORKERS = 12
THINKING_S = 0.5
TIME_LIMIT_S = 60
TTL_S = 60
DISK_BYTES = 256 << 20


def save(file: Path, document: object) -> None:
    (draft := file.with_suffix(".new")).write_text(json.dumps(document))
    draft.replace(file)


def run_script(sandbox: tidepool.Sandbox, script: str, key: str) -> str:
    """Returns both streams in the order of their arrival, and the exit code."""
    time.sleep(THINKING_S)
    argv, said = ["bash", "-c", f"cd /root\n{script}"], b""
    for event in sandbox.stream(argv, timeout=TIME_LIMIT_S, key=key, refuse_undone=True):
        match event:
            case tidepool.Started():
                said = b""
            case tidepool.Output(_, data):
                said += data
            case tidepool.Exit():
                said += b"code %d\n" % event.code
    return said.decode(errors="replace")


def play(client: tidepool.Client, episode: Any, start: Path) -> dict[str, Any]:
    name, has_network = episode["name"], episode["has_network"]
    handles, output = [], ""
    try:
        sandbox = client.create(
            episode["image"],
            name=name,
            key=name,
            labels={"episode": name},
            network=has_network,
            private_networks=has_network,
            model_at=episode["model_servers"],
            disk_bytes=DISK_BYTES,
            ttl=TTL_S,
            on_expiry="remove",
            wait=600,
        )
        handles.append(sandbox)
        save(start, {"host": sandbox.describe().host} | json.loads(start.read_text()))
        # A host of 0.6 knows no take-over.
        with suppress(tidepool.NotFoundError):
            sandbox.take_over()
        sandbox.files.write("/root/task.py", episode["task"], key="task")
        for index, step in enumerate(episode["steps"]):
            output += run_script(sandbox, step, f"step-{index}")
        if episode["is_graded_in_fork"]:
            handles.append(sandbox.fork(name=f"{name}.fork", key="fork", wait=600))
        output += run_script(handles[-1], episode["grader"], "grade")
    except tidepool.TidepoolError as error:
        output += f"failed: {error}"
    incidents = [one for handle in handles for one in handle.incidents]
    return {
        "output": output,
        # A trainer that grades in a fork asks only that fork.
        "masked": any(handle.masked for handle in handles[-1:]),
        "incidents": sorted({one.kind for one in incidents}),
        "mask": {one.kind: one.message for one in incidents if one.masked},
    }


def run_episode(client: tidepool.Client, directory: Path, episode: Any) -> None:
    start, end = (directory / f"{episode['name']}.{suffix}" for suffix in ("start", "end"))
    if not start.exists():
        save(start, {"began": time.time()})
    (directory / f"{os.getpid()}.worker").touch()
    if not end.exists():
        outcome = play(client, episode, start)
        save(end, outcome | json.loads(start.read_text()) | {"ended": time.time()})
    # A removal frees the keys, so it comes after the outcome is saved.
    client.remove_sandboxes(labels={"episode": episode["name"]})


def run_forked(run: Callable[[Any], None], episodes: list[Any]) -> None:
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
    client = tidepool.Client(task["hosts"])
    # The workers get a client that has been used.
    client.list_sandboxes()
    run = partial(run_episode, client, directory)
    if task["uses_ray"]:
        ray = importlib.import_module("ray")
        ray.init(num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1")
        remote = ray.remote(max_retries=-1)(lambda episode: run(episode))
        ray.get([remote.remote(episode) for episode in task["episodes"]])
    else:
        run_forked(run, task["episodes"])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
