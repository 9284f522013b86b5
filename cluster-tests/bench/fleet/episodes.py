"""The part `episodes`: a trainer's workers run graded episodes while the cluster suffers faults.

A script solves each episode, so each other answer is a wrong reward, unless its episode is masked.
"""

import argparse
import json
import os
import random
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from machine import say

from cluster import IMAGE, Cluster
from faults import list_faults
from rewards import SOLUTION, STEPS

HERE = Path(__file__).resolve().parent
OPS = HERE.parents[2] / "ops"


@dataclass(frozen=True)
class Fault:
    kind: str
    host: str
    began: float
    ended: float

    def touches(self, episode: dict[str, Any]) -> bool:
        is_there = self.kind == "leader" or episode.get("host", self.host) == self.host
        return bool(is_there and episode["began"] < self.ended and self.began < episode["ended"])


def find_interpreter(uses_ray: bool) -> Path:
    """It may download, so it comes before the network is isolated."""
    requirements = HERE / "ray.txt" if uses_ray else OPS / "python/requirements/test.txt"
    directory = subprocess.check_output([OPS / "venv", requirements], text=True)
    return Path(directory.strip()) / "bin/python"


def keep_harming(
    cluster: Cluster, options: argparse.Namespace, done: threading.Event
) -> list[Fault]:
    """Draws the faults like cards, so that each kind comes equally often."""
    faults, began = list_faults(options.host_mib), time.monotonic()
    past: list[Fault] = []
    deck: list[str] = []
    while not done.wait(began + (len(past) + 1) * options.death_every - time.monotonic()):
        deck = deck or random.sample(list(faults), len(faults))
        kind, host, since = deck.pop(), random.choice(list(cluster.living)), time.time()
        faults[kind](cluster, host)
        past.append(Fault(kind, host, since, time.time()))
    return past


def run_workers(cluster: Cluster, options: argparse.Namespace) -> list[dict[str, Any]]:
    task = {"hosts": [str(api.socket_path) for api in cluster.living.values()], "image": IMAGE}
    task |= {"steps": STEPS}
    sizes = {"episodes": options.worker_episodes, "uses_ray": options.ray}
    sizes["network"] = cluster.has_network
    env = os.environ | {"PYTHONPATH": str(OPS / "python"), "RAY_USAGE_STATS_ENABLED": "0"}
    env["RAY_TMPDIR"] = str(cluster.directory)
    argv = [options.interpreter, "-BP", HERE / "episode_workers.py", json.dumps(task | sizes)]
    lines = subprocess.check_output(argv, env=env, text=True).splitlines()
    # Ray prints lines of its own.
    return [json.loads(line) for line in lines if line.startswith("{")]


def measure_episodes(cluster: Cluster, options: argparse.Namespace) -> dict[str, float]:
    done = threading.Event()
    with ThreadPoolExecutor(1) as background:
        harming = background.submit(keep_harming, cluster, options, done)
        try:
            episodes = run_workers(cluster, options)
        finally:
            done.set()
    faults = harming.result()
    wrong = [one for one in episodes if one["answer"] != SOLUTION and not one["masked"]]
    for episode in wrong:
        say(f"wrong, and not masked: {episode}")
    kinds = Counter(kind for one in episodes for kind in one.get("incidents", ()))
    say(f"faults: {dict(Counter(fault.kind for fault in faults))}; incidents: {dict(kinds)}")
    touched = sum(any(fault.touches(one) for fault in faults) for one in episodes)
    return {
        "worker_episodes": len(episodes),
        "faults": len(faults),
        "unmasked_wrong_rewards": len(wrong),
        "touched_share": touched / len(episodes),
        "masked_share": sum(one["masked"] for one in episodes) / len(episodes),
    }
