"""A trainer's worker processes, for the part `episodes`. It prints one line of JSON an episode.

`episodes.py` runs this program with an interpreter that has the Python client.
"""

import importlib
import json
import multiprocessing
import sys
import time
from functools import partial
from typing import Any

import tidepool

WORKERS = 12
THINKING_S = 0.5
TIME_LIMIT_S = 10
TTL_S = 30


def run_episode(client: tidepool.Client, task: dict[str, Any], number: int) -> dict[str, Any]:
    name = f"episode-{number}"
    outcome: dict[str, Any] = {"name": name, "began": time.time(), "masked": False}
    try:
        created = client.create(
            task["image"],
            name=name,
            network=task["network"],
            ttl=TTL_S,
            on_expiry="remove",
            wait=600,
        )
        with created as sandbox:
            outcome["host"] = sandbox.describe().host
            for index, step in enumerate(task["steps"]):
                time.sleep(THINKING_S)
                argv, key = ["bash", "-ec", f"cd /root; {step}"], f"step-{index}"
                result = sandbox.exec(argv, timeout=TIME_LIMIT_S, key=key, refuse_undone=True)
                outcome |= {"answer": result.text, "masked": sandbox.masked}
            outcome["incidents"] = [incident.kind for incident in sandbox.incidents]
    except tidepool.TidepoolError as error:
        outcome["answer"] = f"failed: {error}"
    return outcome | {"ended": time.time()}


def main(task: dict[str, Any]) -> None:
    client = tidepool.Client(task["hosts"])
    # The workers get a client that has been used.
    client.list_sandboxes()
    run, numbers = partial(run_episode, client, task), range(task["episodes"])
    if task["uses_ray"]:
        ray = importlib.import_module("ray")
        ray.init(num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1")
        remote = ray.remote(lambda number: run(number))
        outcomes = ray.get([remote.remote(number) for number in numbers])
    else:
        with multiprocessing.get_context("fork").Pool(WORKERS) as pool:
            outcomes = pool.map(run, numbers, chunksize=1)
    for outcome in outcomes:
        print(json.dumps(outcome))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
