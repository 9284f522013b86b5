"""The part `episodes`: a trainer's workers run each drawn episode twice, once without faults.

An episode that differs from that twin has a wrong reward, unless the episode is masked.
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
from dataclasses import asdict
from pathlib import Path

from machine import say

from cluster import IMAGE
from drawn_episodes import Episode, draw_episode
from faults import KINDS, Fault, FaultyCluster, strike
from outside_servers import serve_outside
from twins import Outcome, Twins, count_figures, list_touching

HERE = Path(__file__).resolve().parent
OPS = HERE.parents[2] / "ops"


def find_interpreter(uses_ray: bool) -> Path:
    """It may download, so it comes before the network is isolated."""
    requirements = HERE / "ray.txt" if uses_ray else OPS / "python/requirements/test.txt"
    directory = subprocess.check_output([OPS / "venv", requirements], text=True)
    return Path(directory.strip()) / "bin/python"


def keep_harming(cluster: FaultyCluster, every_s: float, done: threading.Event) -> list[Fault]:
    """Draws the faults like cards, so that each kind comes equally often."""
    began = time.monotonic()
    past: list[Fault] = []
    deck: list[str] = []
    while not done.wait(began + (len(past) + 1) * every_s - time.monotonic()):
        deck = deck or random.sample(list(KINDS), len(KINDS))
        past.append(strike(cluster, deck.pop(), random.choice(list(cluster.living))))
    return past


def run_workers(
    cluster: FaultyCluster, options: argparse.Namespace, run: str, episodes: dict[int, Episode]
) -> dict[int, Outcome]:
    directory = cluster.trainer_directory = cluster.directory / run
    directory.mkdir()
    named = [asdict(own) | {"name": f"{run}-{n}", "image": IMAGE} for n, own in episodes.items()]
    hosts = [str(api.socket_path) for api in cluster.living.values()]
    task = {"hosts": hosts, "episodes": named, "uses_ray": options.ray}
    (directory / "task.json").write_text(json.dumps(task))
    env = os.environ | {"PYTHONPATH": str(OPS / "python"), "RAY_USAGE_STATS_ENABLED": "0"}
    env["RAY_TMPDIR"] = str(cluster.directory)
    argv = [options.interpreter, "-BP", HERE / "episode_workers.py", directory]
    began = time.monotonic()
    subprocess.run(argv, env=env, stdout=subprocess.DEVNULL, check=True)
    say(f"{len(episodes)} {run} episodes took {time.monotonic() - began:.0f} s")
    return {n: json.loads((directory / f"{run}-{n}.end").read_text()) for n in episodes}


def measure_episodes(cluster: FaultyCluster, options: argparse.Namespace) -> dict[str, float]:
    first = random.randrange(10**9)
    say(f"the seeds begin at {first}")
    seeds = range(first, first + options.worker_episodes)
    episodes = {seed: draw_episode(seed, cluster.has_network) for seed in seeds}
    done = threading.Event()
    with serve_outside(), ThreadPoolExecutor(1) as background:
        calm = run_workers(cluster, options, "calm", episodes)
        harming = background.submit(keep_harming, cluster, options.death_every, done)
        try:
            harmed = run_workers(cluster, options, "harmed", episodes)
        finally:
            done.set()
    faults = harming.result()
    say(f"faults: {dict(Counter(fault.kind for fault in faults))}")
    met = {n: list_touching(faults, f"harmed-{n}", harmed[n]) for n in seeds}
    pairs = [Twins(n, episodes[n], calm[n], harmed[n], met[n]) for n in seeds]
    return {"faults": len(faults), **count_figures(pairs)}
